"""Rules and routes that something else deletes are written again by those whose they are."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cpkit.paths import ansible_root
from cpkit.waiting import wait_for

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network of its own")

KEEPER = ansible_root() / "roles/kube_proxy/files/keep_network.py"
SERVICES = """#!/bin/sh
case $* in
"is-active $STARTING") echo activating ;;
is-active*) echo active ;;
*) echo $* >>$RESTARTED ;;
esac
"""
# Fails once on request.
NFT = """#!/bin/sh
[ "$1" = list ] && rm "$RESTARTED.fail" 2>/dev/null && exit 1
PATH=${PATH#*:} exec nft "$@"
"""
# As kube-proxy and flannel leave them, with one other node.
WRITTEN = """
ip link set lo up
nft add table ip kube-proxy
nft add table ip flannel-ipv4
ip link add flannel.1 type veth peer name other
ip address add 10.244.0.0/32 dev flannel.1
ip link set other up
ip link set flannel.1 up
ip neighbour add 10.244.1.0 lladdr 02:00:00:00:00:01 dev flannel.1 nud permanent
ip route add 10.244.1.0/24 via 10.244.1.0 dev flannel.1 onlink
exec "$@"
"""


@pytest.mark.parametrize(
    ("command", "starting", "restarted"),
    [
        ("nft flush ruleset", "", {"kube-proxy", "flannel"}),
        ("nft flush ruleset", "flannel", {"kube-proxy"}),
        ("ip route flush dev flannel.1", "", {"flannel"}),
        ("nft delete table ip kube-proxy", "", {"kube-proxy"}),
        ("touch $RESTARTED.fail; nft delete table ip kube-proxy", "", {"kube-proxy"}),
    ],
)
def test_what_was_deleted_is_written_again(tmp_path: Path, command: str, starting: str, restarted: set[str]) -> None:
    systemctl, told = tmp_path / "systemctl", tmp_path / "restarted"
    systemctl.write_text(SERVICES)
    systemctl.chmod(0o755)
    (tmp_path / "nft").write_text(NFT)
    (tmp_path / "nft").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RESTARTED": str(told)}
    environment["STARTING"] = starting
    argv = ["unshare", "--net", "sh", "-ec", WRITTEN, "sh", sys.executable, str(KEEPER)]
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as keeper:
        assert keeper.stdout
        inside = ["nsenter", "--net", "--target", str(keeper.pid), "sh", "-c"]
        try:
            assert "watching routes" in keeper.stdout.readline()
            subprocess.run([*inside, command], env=environment, check=True)
            assert wait_for(told.exists, bool, timeout=20)
        finally:
            keeper.kill()
    words = told.read_text().split()
    assert words[:2] == ["try-restart", "--no-block"]
    assert words[2:] == sorted(restarted)  # kube-proxy is last, because its restart ends the monitor

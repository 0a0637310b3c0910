"""Run preflight on good machines, and then with one fault at a time."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from cpkit.health.preflight import CHECKS
from cpkit.lab.layout import known_layout
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=4)

VIP = "$VIP"
SERVE = "systemd-run --quiet --unit=squatter python3 -m http.server"
END_SERVING = "systemctl stop squatter"


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    return make_lab(nodes=3, balancers=2, spare=1)


@dataclass(frozen=True)
class PreflightResult:
    """The result of `cpkit preflight -o json`."""

    rc: int
    report: dict[str, Any]

    @property
    def problems(self) -> list[tuple[str, str, str]]:
        # The test machine's disk may be slow, which is no fault of the lab.
        slow_disk = ("etcd.fsync", "warn")
        problems = (f for f in self.report["findings"] if f["level"] != "ok" and (f["check"], f["level"]) != slow_disk)
        return [(f["check"], f["node"], f["level"]) for f in problems]

    @property
    def text(self) -> str:
        return "\n".join(f"{f['text']}\n{f['hint']}" for f in self.report["findings"] if f["level"] != "ok")


def preflight(inventory: Path, *words: str) -> PreflightResult:
    done = run_cpkit("preflight", "-i", str(inventory), "-o", "json", *words)
    assert done.stdout, done.stderr
    assert "Traceback" not in done.stderr
    return PreflightResult(done.returncode, json.loads(done.stdout))


def vip(lab: Lab) -> str:
    return str(known_layout(lab.name).vip)


@contextmanager
def with_fault(lab: Lab, node: str, cause: str, undo: str) -> Iterator[None]:
    try:
        lab.on(node, cause.replace(VIP, vip(lab)))
        yield
    finally:
        lab.on(node, undo.replace(VIP, vip(lab)))


def test_new_machines_pass_and_are_not_changed(lab: Lab) -> None:
    state = "ls -A /opt /var/lib /etc /tmp; ss -Hltn | wc -l"
    before = lab.on("cp1", state)
    result = preflight(lab.inventory)
    assert result.problems == []
    assert result.rc == 0
    assert result.report["not_checked"] == []
    assert {finding["check"] for finding in result.report["findings"]} == set(CHECKS)
    assert lab.on("cp1", state) == before


FAULTS = [
    # node, command that causes the fault, command that removes it, (check, node, level), a name in the finding
    ("cp1", f"{SERVE} 6443", END_SERVING, ("ports.free", "cp1", "fail"), "squatter.service"),
    ("lb1", f"{SERVE} 8404", END_SERVING, ("ports.free", "lb1", "fail"), "port 8404"),
    (
        "cp1",
        f"ip a add {VIP}/32 dev eth0",
        f"ip a del {VIP}/32 dev eth0",
        ("vip.unused", "cp1", "fail"),
        "ip address del",
    ),
    ("sp1", f"ip a add {VIP}/24 dev eth0", f"ip a del {VIP}/24 dev eth0", ("vip.unused", "", "fail"), VIP),
    ("cp2", "mkdir -p /var/lib/etcd/member", "rm -r /var/lib/etcd", ("leftovers", "cp2", "fail"), "/var/lib/etcd.old"),
    (
        "cp2",
        'mkdir /etc/cpkit; echo \'{"name": "other"}\' > /etc/cpkit/cluster.json',
        "rm -r /etc/cpkit",
        ("leftovers", "cp2", "fail"),
        "/etc/cpkit/cluster.json",
    ),
    (
        "cp3",
        "mkdir -p /var/lib/etcd && mount -t tmpfs -o size=1m tmpfs /var/lib/etcd",
        "umount /var/lib/etcd && rmdir /var/lib/etcd",
        ("disk.etcd", "cp3", "fail"),
        "No space left",
    ),
    (
        "cp2",
        "mv /usr/bin/python3 /usr/bin/3nohtyp",
        "mv /usr/bin/3nohtyp /usr/bin/python3",
        ("python3", "cp2", "fail"),
        "apt",
    ),
    (
        "cp1",
        "systemd-run --quiet --unit=k3s sleep 600",
        "systemctl stop k3s",
        ("machine.free", "cp1", "fail"),
        "k3s",
    ),
]


@pytest.mark.parametrize(
    ("node", "cause", "undo", "expected", "text"), FAULTS, ids=["-".join(fault[3][:2]) for fault in FAULTS]
)
def test_each_fault_is_reported(
    lab: Lab, node: str, cause: str, undo: str, expected: tuple[str, str, str], text: str
) -> None:
    with with_fault(lab, node, cause, undo):
        result = preflight(lab.inventory)
    assert expected in result.problems
    assert text.replace(VIP, vip(lab)) in result.text
    assert result.rc == 3


@pytest.mark.parametrize("verdict", ["drop", "reject with tcp reset"])
def test_a_firewall_between_two_nodes_is_reported(lab: Lab, verdict: str) -> None:
    rules = (
        "nft add table inet wall; nft 'add chain inet wall in { type filter hook input priority 0; }'; "
        f"nft add rule inet wall in ip saddr {lab.address('cp1')} tcp dport 2380 {verdict}"
    )
    with with_fault(lab, "cp2", rules, "nft delete table inet wall"):
        result = preflight(lab.inventory)
    assert result.problems == [("ports.reachable", "cp2", "fail")]
    assert "cp2:2380" in result.text


def test_a_stopped_node_is_unknown_and_the_others_are_checked(lab: Lab) -> None:
    lab.node_command("stop", "cp2")
    try:
        result = preflight(lab.inventory)
    finally:
        lab.node_command("start", "cp2")
    assert result.problems == [("ssh.reach", "cp2", "unknown")]
    assert result.rc == 4


def test_an_ignored_failure_does_not_fail_preflight(lab: Lab) -> None:
    with with_fault(lab, "cp2", "mkdir -p /var/lib/etcd/member", "rm -r /var/lib/etcd"):
        assert preflight(lab.inventory, "--ignore", "cpu,leftovers").rc == 0
    refused = run_cpkit("preflight", "-i", str(lab.inventory), "--ignore", "leftover")
    assert refused.returncode == 2
    assert "leftovers" in refused.stderr, "the error suggests the right name"


@pytest.fixture
def copied(lab: Lab, tmp_path: Path) -> Path:
    """Return a copy of the lab's inventory, with its own known_hosts, to be changed."""
    inventory: Path = tmp_path / lab.name
    shutil.copytree(lab.inventory, inventory)
    variables = inventory / "group_vars/all.yml"
    pinned = re.sub(r"UserKnownHostsFile=\S+", f"UserKnownHostsFile={inventory / 'known_hosts'}", variables.read_text())
    variables.write_text(pinned)
    return inventory


def new_key(path: Path) -> str:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)], check=True, timeout=20)
    return " ".join(path.with_suffix(".pub").read_text().split()[:2])


def test_a_rejected_ssh_key_is_reported(copied: Path, tmp_path: Path) -> None:
    new_key(tmp_path / "wrong")
    variables = copied / "group_vars/all.yml"
    key = f"ansible_ssh_private_key_file: {tmp_path / 'wrong'}"
    variables.write_text(re.sub(r"ansible_ssh_private_key_file: .*", key, variables.read_text()))
    result = preflight(copied)
    assert set(result.problems) == {("ssh.login", node, "unknown") for node in ("cp1", "cp2", "cp3", "lb1", "lb2")}
    assert result.rc == 4
    assert "ssh-copy-id" in result.text


@pytest.mark.parametrize(("changed", "text"), [(False, "ssh-keyscan"), (True, "ssh-keygen -R")])
def test_an_unknown_or_changed_host_key_is_reported(lab: Lab, copied: Path, changed: bool, text: str) -> None:
    pinned = copied / "known_hosts"
    others = [line for line in pinned.read_text().splitlines() if not line.startswith(f"{lab.address('cp3')} ")]
    forged = [f"{lab.address('cp3')} {new_key(copied / 'other')}"] if changed else []
    pinned.write_text("\n".join([*others, *forged]) + "\n")
    result = preflight(copied)
    assert result.problems == [("ssh.host-key", "cp3", "unknown")]
    assert text in result.text
    assert result.rc == 4


@pytest.mark.parametrize(
    ("password", "expected"),
    [
        ("", [("become-password", "cp1", "fail")]),
        ("wrong", [("become-password", "cp1", "fail")]),
        ("sesame", []),
    ],
)
def test_a_missing_or_wrong_sudo_password_is_reported(
    lab: Lab, copied: Path, password: str, expected: list[tuple[str, str, str]]
) -> None:
    if password:
        with (copied / "group_vars/all.yml").open("a") as variables:
            variables.write(f"ansible_become_password: {password}\n")
    # The rule that sorts last wins.
    lab.on("cp1", "echo admin:sesame | chpasswd; echo 'admin ALL=(ALL:ALL) PASSWD: ALL' > /etc/sudoers.d/zz-test")
    try:
        result = preflight(copied)
    finally:
        undo = "echo sesame | sudo -S rm /etc/sudoers.d/zz-test"
        assert run_cpkit("lab", "ssh", f"{lab.name}/cp1", "--", undo).returncode == 0
    assert result.problems == expected
    assert result.rc == (3 if expected else 0)
    assert "sesame" not in json.dumps(result.report)

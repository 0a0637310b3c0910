"""Create a lab of real containers, use it over SSH, break and repair it in every way, and delete it."""

import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cpkit.lab.containers import LAB_LABEL
from cpkit.lab.engine import find_engine
from cpkit.lab.layout import inventory_dir, known_layout, lab_dir
from tests.e2e.cluster import wait_until
from tests.e2e.lab import Lab, cpkit_json, run_cpkit

pytestmark = pytest.mark.long(minutes=2)


def cpkit_lab(*words: str) -> str:
    """Run `cpkit lab`, and return its output."""
    completed = run_cpkit("lab", *words, timeout=120)
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


class UserLab(Lab):
    """A lab as its user reaches it: over SSH without root, and by `cpkit lab list`."""

    def node(self, name: str) -> str:
        return f"{self.name}/{name}"

    def ssh(self, node: str, line: str) -> str:
        return cpkit_lab("ssh", self.node(node), "--", line).strip()

    def pings(self, node: str, address: str) -> bool:
        return self.ssh(node, f"ping -c 1 -W 1 {address} >/dev/null && echo yes || true") == "yes"

    def machines(self) -> dict[str, dict[str, Any]]:
        (mine,) = [lab for lab in cpkit_json("lab", "list") if lab["lab"] == self.name]
        return {node["name"]: node for node in mine["nodes"]}

    def states(self) -> dict[str, str]:
        return {name: machine["state"] for name, machine in self.machines().items()}


@pytest.fixture(scope="module")
def lab() -> Iterator[UserLab]:
    name = f"e{secrets.token_hex(3)}"
    try:
        cpkit_lab("up", name, "--nodes", "1", "--balancers", "2", "--workers", "0")
        yield UserLab(name)
    finally:
        run_cpkit("lab", "down", name)


def test_a_node_accepts_ssh_and_sudo(lab: UserLab) -> None:
    assert lab.ssh("cp1", "hostname; id -un; sudo id -un; systemctl is-system-running").split() == [
        "cp1",
        "admin",
        "root",
        "running",
    ]


def test_the_base_image_runs_nothing_that_a_role_should_start(lab: UserLab) -> None:
    units = "haproxy keepalived containerd"
    assert lab.ssh("lb1", f"systemctl is-active {units} || true").split() == ["inactive"] * 3


def test_each_node_has_its_own_machine_id(lab: UserLab) -> None:
    nodes = ("cp1", "lb1", "lb2")
    assert len({lab.ssh(node, "cat /etc/machine-id") for node in nodes}) == len(nodes)


def test_a_node_with_another_host_key_is_refused(lab: UserLab) -> None:
    known_hosts = inventory_dir(lab.name) / "known_hosts"
    pinned = known_hosts.read_text()
    ours, other = (line.split()[2] for line in pinned.splitlines()[:2])
    known_hosts.write_text(pinned.replace(ours, other))
    try:
        refused = run_cpkit("lab", "ssh", lab.node("cp1"), "true")
    finally:
        known_hosts.write_text(pinned)
    assert refused.returncode != 0
    assert "REMOTE HOST IDENTIFICATION HAS CHANGED" in refused.stderr


def test_plain_ansible_reaches_every_node(lab: UserLab) -> None:
    hosts = str(inventory_dir(lab.name) / "hosts.yml")
    command = [str(Path(sys.executable).with_name("ansible")), "all", "-i", hosts, "-m", "ping"]
    completed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert completed.stdout.count("SUCCESS") == 3


def test_a_second_up_changes_nothing(lab: UserLab) -> None:
    boot = lab.ssh("cp1", "stat -c %Z /proc/1")
    assert cpkit_json("lab", "up", lab.name)["changed"] == []
    assert lab.ssh("cp1", "stat -c %Z /proc/1") == boot


def test_disk_and_addresses_survive_a_power_cut(lab: UserLab) -> None:
    lab.ssh("cp1", "sudo sh -c 'echo kept >/var/lib/kept; sync'")
    identity = lab.ssh("cp1", "cat /sys/class/net/eth0/address /etc/machine-id")
    cpkit_lab("stop", "--power", lab.node("cp1"))
    assert lab.states()["cp1"] == "exited"
    cpkit_lab("start", lab.node("cp1"))
    assert lab.ssh("cp1", "cat /var/lib/kept") == "kept"
    assert lab.ssh("cp1", "cat /sys/class/net/eth0/address /etc/machine-id") == identity


def test_a_paused_node_answers_nothing_until_it_is_unpaused(lab: UserLab) -> None:
    cpkit_lab("pause", lab.node("cp1"), lab.node("lb2"))
    assert lab.states() == {"cp1": "paused", "lb1": "running", "lb2": "paused"}
    with socket.create_connection((lab.address("cp1"), 22), timeout=1) as connection:
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.recv(1)
    cpkit_lab("unpause", lab.node("cp1"), lab.node("lb2"))
    assert lab.ssh("cp1", "hostname") == "cp1"


def test_a_paused_node_can_be_powered_off(lab: UserLab) -> None:
    cpkit_lab("pause", lab.node("lb2"))
    cpkit_lab("stop", "--power", lab.node("lb2"))
    assert lab.states()["lb2"] == "exited"
    cpkit_lab("start", lab.node("lb2"))


def test_a_partition_blocks_both_directions_until_it_is_healed(lab: UserLab) -> None:
    cpkit_lab("partition", lab.node("cp1"), "--from", "lb1")
    assert not lab.pings("cp1", lab.address("lb1"))
    assert not lab.pings("lb1", lab.address("cp1"))
    assert lab.pings("cp1", lab.address("lb2"))
    assert cpkit_json("lab", "heal", lab.name)["healed"] == ["cp1"]
    assert lab.pings("cp1", lab.address("lb1"))
    assert lab.ssh("cp1", "sudo nft list tables") == ""
    assert cpkit_json("lab", "heal", lab.name)["healed"] == []


def test_a_one_way_partition_blocks_only_what_a_node_sends(lab: UserLab) -> None:
    cpkit_lab("partition", lab.node("cp1"), "--one-way")
    lab.ssh("cp1", "sudo nft 'add table ip heard; add chain ip heard in { type filter hook input priority 0; }'")
    lab.ssh("cp1", f"sudo nft add rule ip heard in ip saddr {lab.address('lb1')} counter")
    assert not lab.pings("lb1", lab.address("cp1"))
    assert "counter packets 0" not in lab.ssh("cp1", "sudo nft list table ip heard")
    lab.ssh("cp1", "sudo nft delete table ip heard")
    cpkit_lab("heal", lab.name)
    assert lab.pings("lb1", lab.address("cp1"))


def test_a_missing_machine_is_recreated_with_the_same_host_key(lab: UserLab) -> None:
    engine = find_engine()
    engine.client.container.remove(f"cpkit-{lab.name}-lb2", force=True, volumes=True)
    assert lab.states()["lb2"] == "missing"
    failed = run_cpkit("lab", "start", lab.node("lb2"))
    assert failed.returncode == 1
    assert f"cpkit lab up {lab.name}" in failed.stderr
    cpkit_lab("up", lab.name)
    assert lab.ssh("lb2", "hostname") == "lb2"


def test_a_lab_can_grow(lab: UserLab) -> None:
    assert sorted(cpkit_json("lab", "up", lab.name, "--nodes", "3", "--spare", "1")["changed"]) == ["cp2", "cp3", "sp1"]
    assert lab.ssh("cp3", "hostname") == "cp3"
    assert lab.ssh("sp1", "hostname") == "sp1"
    assert "cp3: {ansible_host" in (inventory_dir(lab.name) / "hosts.yml").read_text()


def test_a_machine_that_takes_too_much_memory_is_stopped_at_its_limit(lab: UserLab) -> None:
    greedy = "held = []\nwhile True: held.append(bytes([1]) * (64 << 20))"
    assert lab.ssh("lb2", f"python3 -c '{greedy}' || echo $?") == "137"
    assert lab.machines()["lb2"]["out_of_memory"] == 1
    assert lab.ssh("lb2", "hostname") == "lb2"


def test_nothing_is_left_of_a_deleted_lab(lab: UserLab) -> None:
    name = lab.name
    network, engine = known_layout(name).network, find_engine()
    machines = engine.client.container.list(filters=[("label", f"{LAB_LABEL}={name}")])
    volumes = [mount.name for machine in machines for mount in machine.mounts if mount.type == "volume"]
    assert volumes
    cpkit_lab("down", name)
    assert not any(map(engine.client.volume.exists, volumes))
    assert not engine.client.container.list(all=True, filters=[("label", f"{LAB_LABEL}={name}")])
    assert not engine.client.network.exists(f"cpkit-{name}")
    assert not lab_dir(name).exists()
    routes = subprocess.run(["ip", "route"], capture_output=True, text=True, timeout=10, check=True).stdout
    assert str(network) not in routes
    again = run_cpkit("lab", "down", name)
    assert again.returncode == 2
    assert name in again.stderr


def test_a_killed_up_is_resumed_by_the_next() -> None:
    lab, engine = UserLab(f"e{secrets.token_hex(3)}"), find_engine().client
    sizes = ["--nodes", "3", "--balancers", "0", "--workers", "0"]
    try:
        with subprocess.Popen([sys.executable, "-m", "cpkit", "lab", "up", lab.name, *sizes]) as process:
            wait_until(lambda: engine.container.list(all=True, filters=[("label", f"{LAB_LABEL}={lab.name}")]), 120)
            process.kill()
        assert process.returncode == -signal.SIGKILL
        cpkit_lab("up", lab.name)
        assert [lab.ssh(node, "hostname") for node in ("cp1", "cp2", "cp3")] == ["cp1", "cp2", "cp3"]
        assert lab.pings("cp2", known_layout(lab.name).vip), "without load balancers, cp1 has the endpoint's address"
    finally:
        cpkit_lab("down", lab.name)

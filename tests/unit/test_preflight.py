"""Preflight checks on a healthy cluster, and on one problem at a time."""

import platform
import re
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from cpkit.errors import Exit, UsageError
from cpkit.health.checks import Finding
from cpkit.health.preflight import CHECKS, judge_preflight
from cpkit.health.preflight_report import PreflightReport, run_preflight
from cpkit.inventory.cluster import Cluster, Endpoint, Node, SshTarget
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.paths import RIVALS
from cpkit.output.preflight import preflight_json, preflight_page
from cpkit.output.terminal import Terminal
from cpkit.snapshot.agent.preflight import served_cluster
from cpkit.snapshot.model import (
    AccessProblem,
    Clock,
    Dial,
    Disk,
    DroppedForwards,
    Fsync,
    Interface,
    LeftoverUnit,
    Listener,
    MachineFacts,
    Measured,
    NodeState,
    PreflightSnapshot,
    Runtime,
    ServedCluster,
    VipProbe,
)
from cpkit.snapshot.preflight import access_problem, measurements_for
from cpkit.ssh import SudoRefused
from tests.unit.cases import cases

if TYPE_CHECKING:
    from cpkit.inventory.spec import Role

GB = 10**9
VIP = "10.0.0.100"
ADDRESSES = {
    "cp1": "10.0.0.1",
    "cp2": "10.0.0.2",
    "cp3": "10.0.0.3",
    "lb1": "10.0.0.11",
    "lb2": "10.0.0.12",
    "wk1": "10.0.0.21",
}
ROLES: "dict[str, Role]" = {"cp": "control_plane", "lb": "load_balancer", "wk": "worker"}


def node(name: str) -> Node:
    return Node(name, ADDRESSES[name], ROLES[name[:2]], SshTarget(ADDRESSES[name], user="admin"))


def cluster(*names: str, **spec: Any) -> Cluster:
    nodes = [node(name) for name in names or ADDRESSES]
    return Cluster(
        Path("prod"),
        ClusterSpec(cluster_name="prod", cluster_endpoint=VIP, **spec),
        tuple(n for n in nodes if n.role == "control_plane"),
        tuple(n for n in nodes if n.role == "load_balancer"),
        Endpoint(VIP),
        tuple(n for n in nodes if n.role == "worker"),
    )


def mac(name: str) -> str:
    return f"02:00:00:00:00:{list(ADDRESSES).index(name) + 1:02x}"


def facts(name: str, **changes: Any) -> MachineFacts:
    balancer = name.startswith("lb")
    room = Disk("/var/lib", 50 * GB, inodes=10**6, read_only=False)
    good = MachineFacts(
        machine=platform.machine(),
        hostname=name,
        machine_id=f"id-of-{name}",
        os={"ID": "debian", "VERSION_ID": "12", "PRETTY_NAME": "Debian GNU/Linux 12 (bookworm)"},
        systemd=252,
        memory=4 * GB,
        cpus=2,
        interfaces=(
            Interface("lo", "00:00:00:00:00:00", ("127.0.0.1/8", "::1/128")),
            Interface("eth0", mac(name), (f"{ADDRESSES[name]}/24",)),
        ),
        disks={"packages": room} if balancer else {"etcd": room, "binaries": room},
        listeners=(),
        tools=frozenset({"systemctl", "ip"}),
        packages={"haproxy": "available", "keepalived": "installed"} if balancer else {},
        etcd_data=(),
        etcd_data_mounted=False,
        kubernetes=(),
        manifests=(),
        authority="",
        marker_name="",
        marker_node="",
        marker_id="",
        units=(),
        balancing_managed=False,
        balancing_in_use=False,
        resolved=(VIP,),
    )
    return replace(good, **changes)


def state(name: str, **changes: Any) -> NodeState:
    targets = [target for target in ("cp1", "cp2", "cp3") if target != name]
    ports = (2379, 2380, 6443, 10250) if name.startswith("cp") else (6443,)
    measured = Measured(
        dials=tuple(Dial(target, ADDRESSES[target], port, "") for target in targets for port in ports),
        busy={},
        fsync=Fsync("/var/lib", 2000, 1.2) if name.startswith("cp") else None,
        vip=VipProbe(VIP) if name.startswith("lb") else None,
    )
    known = changes.pop("facts", facts(name))
    return replace(NodeState(node(name), clock=Clock(0.5, 0.005), facts=known, measured=measured), **changes)


def snapshot(*changed: NodeState, quick: bool = False, of: Cluster | None = None) -> PreflightSnapshot:
    other = {changed_state.name: changed_state for changed_state in changed}
    planned = of or cluster()
    return PreflightSnapshot(planned, tuple(other.get(n.name) or state(n.name) for n in planned.nodes), quick)


def problems(*changed: NodeState, **options: Any) -> list[Finding]:
    return [finding for finding in judge_preflight(snapshot(*changed, **options)) if finding.level != "ok"]


def only_problem(*changed: NodeState, **options: Any) -> Finding:
    findings = problems(*changed, **options)
    assert len(findings) == 1, findings
    return findings[0]


def with_facts(name: str, **changes: Any) -> NodeState:
    return state(name, facts=facts(name, **changes))


def test_a_healthy_cluster_passes_every_check() -> None:
    findings = judge_preflight(snapshot())
    assert {finding.level for finding in findings} == {"ok"}
    assert {finding.check for finding in findings} == set(CHECKS)


@pytest.mark.parametrize(
    ("provider", "changes", "levels"),
    [
        ("cpkit", {"containerd": "1.4.13"}, []),
        ("cpkit", {"runtime": Runtime(own=True, docker=True)}, []),
        ("system", {"containerd": "1.4.13"}, ["fail"]),
        ("system", {"containerd": "1.7.24"}, ["warn"]),
        ("system", {"containerd": "2.2.1", "runtime": Runtime(docker=True)}, []),
        ("system", {"runtime": Runtime(own=True)}, ["fail"]),
    ],
)
def test_the_runtime_of_a_machine_counts_only_where_it_stays(
    provider: str, changes: dict[str, Any], levels: list[str]
) -> None:
    planned = replace(cluster(), spec=cluster().spec.model_copy(update={"containerd_provider": provider}))
    assert [finding.level for finding in problems(with_facts("cp1", **changes), of=planned)] == levels


def test_every_problem_has_a_hint() -> None:
    unhealthy = [
        with_facts("cp1", os={}, systemd=0, memory=1, cpus=1, hostname="cp2", tools=frozenset(), interfaces=()),
        with_facts("cp2", etcd_data=("member",), kubernetes=("pki",), resolved=(), marker_name="other"),
        state("cp3", facts=None, trouble=AccessProblem("python3", "python3 is missing", "Install it.")),
        with_facts("lb1", packages={"haproxy": "missing"}, resolved=(), balancing_in_use=True),
    ]
    findings = problems(*unhealthy)
    assert len({finding.check for finding in findings}) >= 10
    assert [finding for finding in findings if not finding.hint] == []


@cases(
    ("release", "level"),
    [
        ({"ID": "debian", "VERSION_ID": "13"}, "ok"),
        ({"ID": "debian", "VERSION_ID": "11"}, "fail"),
        ({"ID": "debian", "PRETTY_NAME": "Debian GNU/Linux trixie/sid"}, "warn"),
        ({"ID": "ubuntu", "VERSION_ID": "22.04"}, "ok"),
        ({"ID": "ubuntu", "VERSION_ID": "20.04"}, "fail"),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora", "VERSION_ID": "9.4"}, "warn"),
        ({"ID": "centos", "ID_LIKE": "rhel fedora", "VERSION_ID": "7"}, "fail"),
        ({"ID": "linuxmint", "ID_LIKE": "ubuntu debian", "VERSION_ID": "22"}, "warn"),
        ({"ID": "alpine", "VERSION_ID": "3.20.1"}, "fail"),
        ({}, "fail"),
    ],
)
def test_operating_systems_are_judged_by_release(release: dict[str, str], level: str) -> None:
    findings = [
        f
        for f in judge_preflight(snapshot(with_facts("cp1", os=release)))
        if f.check == "os.supported" and f.node == "cp1"
    ]
    assert [finding.level for finding in findings] == [level]


@cases(
    ("changes", "check", "level"),
    [
        ({"machine": "riscv64"}, "os.supported", "fail"),
        ({"pod_networks": ("87-podman-bridge.conflist",)}, "leftovers", "fail"),
        ({"systemd": 0}, "os.systemd", "fail"),
        ({"systemd": 241}, "os.systemd", "warn"),
        ({"memory": int(1.5 * GB)}, "memory", "warn"),
        ({"memory": int(0.5 * GB)}, "memory", "fail"),
        ({"cpus": 1}, "cpu", "warn"),
        ({"tools": frozenset({"systemctl"})}, "units.tools", "fail"),
        ({"disks": {"etcd": Disk("/var/lib/etcd", GB * 3 // 2, inodes=10**6, read_only=False)}}, "disk.etcd", "warn"),
        ({"disks": {"etcd": Disk("/var/lib/etcd", 4096, inodes=10**6, read_only=False)}}, "disk.etcd", "fail"),
        ({"disks": {"etcd": Disk("/var/lib/etcd", 9 * GB, inodes=3, read_only=False)}}, "disk.etcd", "fail"),
        ({"disks": {"binaries": Disk("/opt", 9 * GB, inodes=-1, read_only=True)}}, "disk.binaries", "fail"),
        ({"disks": {"binaries": Disk("/opt", 9 * GB, no_programs=True)}}, "disk.binaries", "fail"),
        ({"swap": True}, "kubelet.host", "fail"),
        ({"unified_cgroups": False}, "kubelet.host", "fail"),
        ({"runtime": Runtime(docker=True)}, "kubelet.runtime", "fail"),
        ({"missing_modules": ("vxlan",)}, "kubelet.host", "fail"),
        ({"blocked_modules": ("overlay",)}, "kubelet.host", "fail"),
        ({"loopback_dns": "127.0.0.1"}, "dns.upstream", "fail"),
        ({"wildcards": ("corp.example",)}, "dns.upstream", "warn"),
        ({"dropped_forwards": (DroppedForwards("ip filter FORWARD", "policy drop"),)}, "pods.forwarded", "fail"),
        (
            {"interfaces": (Interface("eth0", mac("cp1"), (f"{ADDRESSES['cp1']}/24",), mtu=1450),)},
            "kubelet.host",
            "fail",
        ),
        ({"hostname": "CP2"}, "names.unique", "fail"),
        ({"machine_id": "id-of-cp2"}, "names.unique", "fail"),
        ({"interfaces": (Interface("eth0", mac("cp1"), ("192.168.9.1/24",)),)}, "addresses.unique", "fail"),
    ],
)
def test_one_problem_of_a_machine_is_one_finding(changes: dict[str, Any], check: str, level: str) -> None:
    findings = problems(with_facts("cp1", **changes))
    assert {(finding.check, finding.level) for finding in findings} == {(check, level)}
    assert "cp1" in {finding.node for finding in findings}


def test_another_file_may_name_the_dns_servers_of_pods() -> None:
    local = with_facts("cp1", loopback_dns="127.0.0.1"), with_facts("wk1", loopback_dns="127.0.0.1")
    assert [(finding.node, finding.level) for finding in problems(*local)] == [("cp1", "fail"), ("wk1", "warn")]
    assert only_problem(with_facts("cp1", loopback_dns="127.0.0.1", marker_name="prod")).level == "warn"
    assert problems(*local, of=cluster(kubelet_config={"resolvConf": "/etc/resolv.pods.conf"})) == []


def test_what_flannel_needs_is_not_asked_for_without_it() -> None:
    narrow = Interface("eth0", mac("wk1"), (f"{ADDRESSES['wk1']}/24",), mtu=1450)
    worker = with_facts("wk1", missing_modules=("vxlan",), interfaces=(narrow,))
    assert [finding.node for finding in problems(worker)] == ["wk1", "wk1"]
    assert problems(worker, of=cluster(cluster_pod_network="none")) == []


def test_a_machine_sold_with_two_gigabytes_is_big_enough() -> None:
    assert problems(with_facts("cp1", memory=int(1.9 * GB))) == []


@pytest.mark.parametrize("check", ["ssh.reach", "ssh.host-key", "ssh.login", "facts"])
def test_an_inaccessible_node_is_unknown_and_hides_no_other(check: str) -> None:
    unreachable = state("cp2", facts=None, measured=None, clock=None, trouble=AccessProblem(check, "no", "do"))
    assert only_problem(unreachable) == Finding(check, "cp2", "unknown", "no", "do")
    assert [f.check for f in judge_preflight(snapshot(unreachable)) if f.node == "cp2"] == [*CHECKS][
        : [*CHECKS].index(check) + 1
    ]


def test_clock_skew_is_reported_if_it_can_be_measured() -> None:
    assert problems(state("cp1", clock=Clock(0.65, 0.005))) == []
    ahead = only_problem(state("cp1", clock=Clock(8.0, 0.005)))
    assert (ahead.check, ahead.node, ahead.level) == ("clock.skew", "cp1", "fail")
    assert "7.5 s ahead" in ahead.text
    assert problems(state("cp1", clock=Clock(8.0, 9.0))) == []


def test_the_operators_own_clock_does_not_matter() -> None:
    assert problems(*(state(name, clock=Clock(-86400, 0.01)) for name in ADDRESSES)) == []


def listener(port: int, address: str = "0.0.0.0", **changes: Any) -> Listener:  # noqa: S104
    held = Listener(address, port, 812, "python3", "/usr/bin/python3.11", "", "python3 -m http.server")
    return replace(held, **changes)


@cases(
    ("node", "held", "who"),
    [
        ("cp1", listener(6443), "pid 812"),
        ("lb1", listener(6443, unit="nginx.service", process="nginx"), "nginx.service"),
    ],
)
def test_a_port_in_use_is_reported_with_who_holds_it_and_no_command_to_stop_it(
    node: str, held: Listener, who: str
) -> None:
    finding = only_problem(with_facts(node, listeners=(held,)))
    assert (finding.check, finding.node) == ("ports.free", node)
    assert "port 6443" in finding.text
    assert who in finding.text
    assert "`" not in finding.hint


@cases(
    ("port", "address", "conflicts"),
    [
        (10257, "127.0.0.1", True),
        (10257, "::", True),
        (10257, "10.0.0.1", False),
        (2379, "10.0.0.1", True),
        (2379, "::1", True),
        (2379, "172.17.0.1", False),
    ],
)
def test_only_listeners_on_needed_addresses_are_a_conflict(port: int, address: str, conflicts: bool) -> None:
    assert bool(problems(with_facts("cp1", listeners=(listener(port, address),)))) is conflicts


def test_cpkits_own_services_may_hold_their_ports() -> None:
    etcd = listener(2379, executable="/opt/cpkit/etcd/3.6.16/etcd", process="etcd", unit="etcd.service")
    proxy = listener(6443, process="haproxy", unit="haproxy.service", executable="/usr/sbin/haproxy")
    assert (
        problems(with_facts("cp1", listeners=(etcd,)), with_facts("lb1", listeners=(proxy,), marker_name="prod")) == []
    )
    assert only_problem(with_facts("lb1", listeners=(proxy,))).check == "ports.free"


def dials(*failed: tuple[str, int, str]) -> Measured:
    return Measured(tuple(Dial(target, ADDRESSES[target], port, why) for target, port, why in failed), {})


def test_a_blocked_port_is_reported_with_both_nodes() -> None:
    dropped = dials(("cp2", 2379, ""), ("cp2", 2380, "timeout"), ("cp3", 2380, ""))
    finding = only_problem(state("cp1", measured=dropped))
    assert finding.text == "cp1 cannot reach cp2:2380 (timed out)"
    assert "to 10.0.0.2" in finding.hint


def test_a_port_that_several_nodes_cannot_reach_is_one_finding() -> None:
    finding = only_problem(*(state(name, measured=dials(("cp2", 2380, "timeout"))) for name in ("cp1", "cp3")))
    assert (finding.node, finding.text) == ("cp2", "cp1 and cp3 cannot reach cp2:2380 (timed out)")


def test_unreachable_ports_of_one_node_are_one_finding() -> None:
    finding = only_problem(state("cp1", measured=dials(("cp2", 2380, "no route"), ("cp2", 2379, "no route"))))
    assert finding.text == "cp1 cannot reach cp2:2379,2380 (no route, or rejected by a firewall)"


def test_a_port_that_could_not_be_opened_is_not_called_unreachable() -> None:
    refused = state("cp1", measured=dials(("cp2", 2380, "refused")))
    unopened = state("cp2", measured=Measured((), {2380: "Address already in use"}))
    finding = only_problem(refused, unopened)
    assert (finding.level, finding.node) == ("unknown", "cp2")


def test_lost_measurements_are_unknown() -> None:
    finding = only_problem(state("cp1", measured=None, unmeasured="the measurements were lost: timeout"))
    assert (finding.check, finding.level) == ("ports.reachable", "unknown")


def test_a_slow_or_failed_fsync_is_reported() -> None:
    slow = only_problem(state("cp1", measured=Measured((), {}, Fsync("/var/lib", 180, 38.0))))
    assert (slow.check, slow.level) == ("etcd.fsync", "warn")
    assert "180 writes" in slow.text
    full = only_problem(state("cp1", measured=Measured((), {}, Fsync("/var/lib", error="No space left on device"))))
    assert full.level == "fail"


def with_vip(name: str, **changes: Any) -> NodeState:
    eth0 = Interface("eth0", mac(name), (f"{ADDRESSES[name]}/24", f"{VIP}/32"))
    return with_facts(name, interfaces=(eth0,), **changes)


def vip_answers(name: str, *macs: str, answers: str = "") -> NodeState:
    return state(name, measured=replace(dials(("cp1", 6443, "")), vip=VipProbe(VIP, macs, answers)))


KEEPALIVED = LeftoverUnit("keepalived.service", active=True, enabled=True, path="")


def test_a_vip_held_by_the_clusters_load_balancer_is_accepted() -> None:
    assert problems(with_vip("lb1", units=(KEEPALIVED,)), vip_answers("lb2", mac("lb1"))) == []


def test_a_load_balancer_may_take_the_vip_between_two_probes() -> None:
    assert problems(with_facts("lb2", units=(KEEPALIVED,)), vip_answers("lb1", mac("lb2"))) == []
    assert "from lb2" in only_problem(vip_answers("lb1", mac("lb2"))).text, "without keepalived it must not have it"
    finding = only_problem(with_facts("cp2", units=(KEEPALIVED,)), vip_answers("lb1", mac("cp2")))
    assert "from cp2" in finding.text


def test_a_vip_on_a_load_balancer_without_keepalived_is_warned_of() -> None:
    assert only_problem(with_vip("lb1")).level == "warn"


def test_a_vip_on_a_control_plane_node_is_refused() -> None:
    findings = problems(with_vip("cp1"), vip_answers("lb1", mac("cp1")), vip_answers("lb2", mac("cp1")))
    assert [(finding.check, finding.node, finding.level) for finding in findings] == [("vip.unused", "cp1", "fail")]


def test_an_unknown_machine_with_the_vip_is_reported_once() -> None:
    finding = only_problem(vip_answers("lb1", "52:54:00:aa:bb:cc"), vip_answers("lb2", "52:54:00:aa:bb:cc"))
    assert "52:54:00:aa:bb:cc" in finding.text
    assert "outside this inventory" in finding.text


def test_a_vip_that_answers_from_beyond_a_router_is_reported() -> None:
    assert "ping" in only_problem(vip_answers("lb1", answers="ping")).text


def test_a_quick_preflight_does_not_claim_that_the_vip_is_unused() -> None:
    quick = [state(name, measured=None) for name in ADDRESSES]
    assert {"vip.unused", "ports.reachable", "etcd.fsync"}.isdisjoint(
        finding.check for finding in judge_preflight(snapshot(*quick, quick=True))
    )


def test_the_endpoint_must_resolve_and_fit_the_balancers_network() -> None:
    assert only_problem(with_facts("lb1", resolved=())).level == "fail"
    outside = [with_facts(name, resolved=("10.9.9.9",)) for name in ("lb1", "lb2")]
    probed = [replace(lb, measured=Measured((), {}, vip=VipProbe("10.9.9.9"))) for lb in outside]
    assert {(finding.check, finding.level) for finding in problems(*probed)} == {("endpoint.binding", "warn")}


def test_an_interface_for_the_vip_must_exist() -> None:
    findings = problems(of=cluster(load_balancer_interface="eth7"))
    assert {(finding.check, finding.node, finding.level) for finding in findings} == {
        ("endpoint.binding", "lb1", "fail"),
        ("endpoint.binding", "lb2", "fail"),
    }


OURS = {"marker_name": "prod", "marker_id": "a", "authority": "ca-1", "etcd_data": ("member",), "kubernetes": ("pki",)}


def test_leftovers_of_this_cluster_are_accepted() -> None:
    assert problems(*(with_facts(name, **OURS) for name in ("cp1", "cp2", "cp3"))) == []
    marked = with_facts("cp1", marker_name="prod", marker_id="a")
    assert problems(marked) == []


def test_an_unmarked_node_with_this_clusters_ca_belongs_to_it() -> None:
    assert problems(with_facts("cp1", **OURS), with_facts("cp2", **OURS | {"marker_name": "", "marker_id": ""})) == []


@cases(
    "changes",
    [
        {"etcd_data": ("member",)},
        {"kubernetes": ("admin.conf", "pki"), "authority": "ca-9"},
        {"kubernetes": ("manifests",), "manifests": ("etcd.yaml",)},
        OURS | {"marker_name": "staging"},
        OURS | {"marker_id": "b"},
        OURS | {"marker_node": "cp1"},
        OURS | {"authority": "ca-9"},
        {"units": (LeftoverUnit("k3s.service", active=False, enabled=True, path=""),)},
    ],
)
def test_leftovers_of_another_cluster_are_refused_with_the_command_to_remove_them(changes: dict[str, Any]) -> None:
    finding = only_problem(with_facts("cp1", **OURS), with_facts("cp2", **OURS), with_facts("cp3", **changes))
    assert (finding.check, finding.node, finding.level) == ("leftovers", "cp3", "fail")
    assert "`" in finding.hint


def test_two_clusters_of_one_name_are_both_named_when_neither_is_in_the_majority() -> None:
    findings = problems(with_facts("cp1", **OURS), with_facts("cp2", **OURS | {"marker_id": "b"}))
    assert [finding.node for finding in findings] == ["cp1", "cp2"]


KUBELET = LeftoverUnit("kubelet.service", active=True, enabled=True, path="/etc/systemd/system/kubelet.service")
CA = "9e059bdcd85d05ee"
KUBEADM = {"authority": CA, "units": (KUBELET,), "kubernetes": ("kubelet.conf", "pki")}
SERVED = ServedCluster("kubeadm", "v1.36.3", "https://10.0.0.99:6443", CA)
# A control-plane node of kubeadm's, as the agent reads it.
KUBEADM_SERVER = KUBEADM | {
    "etcd_data": ("member",),
    "kubernetes": ("admin.conf", "controller-manager.conf", "kubelet.conf", "manifests", "pki", "scheduler.conf"),
    "manifests": ("etcd.yaml", "kube-apiserver.yaml", "kube-controller-manager.yaml", "kube-scheduler.yaml"),
    "listeners": (
        Listener("10.0.0.1", 2379, 826, "etcd", "/etcd", "", "etcd --advertise-client-urls=https://10.0.0.1:2379"),
        Listener("127.0.0.1", 2381, 826, "etcd", "/etcd", "", "etcd --advertise-client-urls=https://10.0.0.1:2379"),
        Listener("::", 6443, 815, "kube-apiserver", "/kube-apiserver", "", "kube-apiserver --allow-privileged=true"),
        Listener("::", 10250, 1032, "kubelet", "/usr/bin/kubelet", "kubelet.service", "/usr/bin/kubelet"),
    ),
}


def test_machines_of_a_running_cluster_are_told_with_its_name_and_no_command() -> None:
    findings = problems(
        with_facts("cp1", **KUBEADM_SERVER, serves=SERVED),
        with_facts("cp2", **KUBEADM | {"units": ()}),  # a node of it that is down
        with_facts("wk1", **KUBEADM, serves=SERVED),
    )
    assert [(finding.check, finding.node, finding.level) for finding in findings] == [
        ("machine.free", name, "fail") for name in ("cp1", "cp2", "wk1")
    ]
    (text,), (hint,) = {finding.text for finding in findings}, {finding.hint for finding in findings}
    assert text == "part of a running cluster: kubeadm v1.36.3, https://10.0.0.99:6443, CA sha256 9e059bdcd85d"
    assert "`" not in hint
    assert "different host" in hint
    assert "cpkit adopt" in hint


@cases(
    ("changes", "text"),
    [
        ({"marker_name": "staging"}, "belongs to the cluster staging"),
        ({"serves": ServedCluster("etcd", "", "", "")}, "part of a running cluster: etcd"),
        (OURS | {"marker_id": "b"}, "prod (id b)"),
        (OURS | {"marker_node": "cp1"}, "cp1 of prod, not cp3"),
        (OURS | {"authority": "ca-9"}, "its CA (sha256 ca-9) differs"),
        (OURS | {"serves": ServedCluster("k3s", "v1.36.3+k3s1", "https://127.0.0.1:6443", "")}, "k3s v1.36.3+k3s1"),
    ],
)
def test_no_hint_stops_or_moves_what_serves_another_cluster(changes: dict[str, Any], text: str) -> None:
    serves = {"serves": ServedCluster("cpkit", "", "https://10.0.0.99:6443", ""), "units": (KUBELET,)}
    finding = only_problem(with_facts("cp1", **OURS), with_facts("cp2", **OURS), with_facts("cp3", **serves | changes))
    assert (finding.check, finding.node, finding.level) == ("machine.free", "cp3", "fail")
    assert text in finding.text
    assert not re.search(r"kill|mv |systemctl|reset", finding.hint)


def test_a_running_node_of_this_cluster_is_free_for_it() -> None:
    serves = ServedCluster("cpkit", "", "https://10.0.0.100:6443", "ca-1")
    assert problems(*(with_facts(name, **OURS, serves=serves) for name in ("cp1", "cp2", "cp3"))) == []


def test_an_agent_of_k3s_is_known_by_the_server_it_asks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "env").write_text("K3S_TOKEN='secret'\nK3S_URL='https://k3s.example:6443'\n")
    monkeypatch.setitem(RIVALS, "k3s-agent", ("k3s-is-not-here", str(tmp_path / "env")))
    served = served_cluster({"k3s-agent"}, set())
    assert served == {"tool": "k3s-is-not-here", "version": "", "api": "https://k3s.example:6443", "authority": ""}


def test_an_empty_kubelet_directory_is_no_leftover() -> None:
    idle = LeftoverUnit("kubelet.service", active=False, enabled=True, path="")
    assert problems(with_facts("cp1", kubernetes=("manifests",), units=(idle,))) == []


def test_a_load_balancer_in_use_for_something_else_is_refused() -> None:
    assert only_problem(with_facts("lb1", balancing_in_use=True)).check == "leftovers"
    assert problems(with_facts("lb1", balancing_in_use=True, balancing_managed=True)) == []


def test_the_hint_for_old_etcd_data_deletes_nothing() -> None:
    finding = only_problem(with_facts("cp1", etcd_data=("member",)))
    assert "`mv /var/lib/etcd /var/lib/etcd.old`" in finding.hint
    assert "rm " not in finding.hint


def test_every_node_probes_exactly_the_ports_it_will_need() -> None:
    planned = snapshot(state("cp3", facts=None, trouble=AccessProblem("ssh.reach", "off")))
    measurements = measurements_for(planned.cluster, planned.nodes, seconds=4)
    assert set(measurements) == {"cp1", "cp2", "lb1", "lb2", "wk1"}
    assert [(d["node"], d["port"]) for d in measurements["cp1"]["network"]["dial"]] == [
        ("cp2", 2379),
        ("cp2", 2380),
        ("cp2", 6443),
        ("cp2", 10250),
        ("wk1", 10250),
    ]
    assert [(d["node"], d["port"]) for d in measurements["lb1"]["network"]["dial"]] == [("cp1", 6443), ("cp2", 6443)]
    assert set(measurements["cp1"]["network"]["listen"]["6443"]) == {"cp2", "lb1", "lb2", "wk1"}
    assert measurements["lb1"]["network"]["listen"] == {}
    assert {port: set(names) for port, names in measurements["wk1"]["network"]["listen"].items()} == {
        "10250": {"cp1", "cp2"}
    }
    assert measurements["lb1"]["vip"] == {"interface": "eth0", "address": VIP, "port": 6443}


def test_a_port_in_use_is_probed_and_not_opened() -> None:
    planned = snapshot(with_facts("cp1", listeners=(listener(2379, executable="/opt/cpkit/etcd/current/etcd"),)))
    measurements = measurements_for(planned.cluster, planned.nodes, seconds=4)["cp1"]
    assert "2379" not in measurements["network"]["listen"]
    assert measurements["fsync"] is None  # etcd runs here


@pytest.mark.parametrize(
    ("path", "mounted", "measured"),
    [("/var/lib", False, "/var/lib"), ("/var/lib/etcd", False, "/var/lib"), ("/var/lib/etcd", True, "/var/lib/etcd")],
)
def test_fsync_is_measured_on_etcds_disk_without_touching_its_data(path: str, mounted: bool, measured: str) -> None:
    disks = {"etcd": Disk(path, GB * 9, inodes=10**6, read_only=False)}
    planned = snapshot(with_facts("cp1", disks=disks, etcd_data_mounted=mounted))
    assert measurements_for(planned.cluster, planned.nodes, seconds=4)["cp1"]["fsync"]["path"] == measured


def report(*changed: NodeState, ignore: tuple[str, ...] = ()) -> PreflightReport:
    return PreflightReport("prod", tuple(ADDRESSES), judge_preflight(snapshot(*changed)), frozenset(ignore), 1.0)


def test_exit_codes() -> None:
    small, unreachable = (
        with_facts("cp1", memory=1),
        state("cp2", facts=None, measured=None, clock=None, trouble=AccessProblem("ssh.reach", "timed out")),
    )
    assert report().exit_code is Exit.OK
    assert report(with_facts("cp1", cpus=1)).exit_code is Exit.OK
    assert report(small).exit_code is Exit.REFUSED
    assert report(unreachable).exit_code is Exit.UNKNOWN
    assert report(small, unreachable).exit_code is Exit.REFUSED
    assert report(small, unreachable, ignore=("memory",)).exit_code is Exit.UNKNOWN
    assert report(small, unreachable, ignore=("memory", "ssh.reach")).exit_code is Exit.OK


def test_an_ignored_finding_is_still_shown() -> None:
    ignored = report(with_facts("cp1", memory=1), ignore=("memory",))
    assert [f["check"] for f in preflight_json(ignored)["findings"] if f["ignored"] and f["level"] == "fail"] == [
        "memory"
    ]
    assert "ignored  memory" in rendered(ignored)


def rendered(of: PreflightReport) -> str:
    console = Terminal(width=100, file=StringIO())
    console.print(preflight_page(of))
    assert isinstance(console.file, StringIO)
    return console.file.getvalue()


def test_problems_are_printed_last_and_equal_ones_together() -> None:
    text = rendered(report(with_facts("cp1", cpus=1), with_facts("cp2", cpus=1), with_facts("cp3", memory=1)))
    assert "cp1, cp2: only 1 CPU" in text
    assert text.index("warn  cpu") < text.index("FAIL  memory") < text.index("1 failed, 2 warnings")
    assert "--ignore" in text


def test_text_from_a_node_is_never_taken_for_markup() -> None:
    evil = replace(listener(6443), process="[red]x[/bold]", command="[/]")
    assert "[red]x[/bold]" in rendered(report(with_facts("cp1", listeners=(evil,))))


def test_a_machine_of_another_cluster_cannot_be_ignored() -> None:
    taken = report(with_facts("cp1", **KUBEADM, serves=SERVED))
    assert "--ignore" not in rendered(taken)
    with pytest.raises(UsageError, match="can be ignored"):
        run_preflight(cluster(), ignore=frozenset({"machine.free"}))


def test_a_misspelt_check_is_refused_with_the_right_name() -> None:
    with pytest.raises(UsageError) as refused:
        run_preflight(cluster(), ignore=frozenset({"memroy"}))
    assert "memory" in refused.value.hint


@cases(
    ("said", "expected"),
    [
        ("a password is required", "become-password"),
        ("interactive authentication is required", "become-password"),  # sudo-rs
        ("ops is not in the sudoers file", "sudo"),
    ],
)
def test_a_missing_password_is_told_from_missing_rights(said: str, expected: str) -> None:
    assert access_problem(SudoRefused(f"sudo failed for user ops: {said}")).check == expected

"""Change one fact of a healthy cluster at a time, and expect the check that finds it."""

from typing import Any

import pytest

from cpkit.health.checks import Finding, judge
from cpkit.health.nodes import quantile
from cpkit.snapshot.model import Snapshot
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, Raw, captured, certificate, host, snapshot_with

DAY = 86400


def status(node: str, **changes: Any) -> Edit:
    return lambda raw: raw["etcd"]["statuses"][node].update(changes)


def etcd_member(index: int, **changes: Any) -> Edit:
    return lambda raw: raw["etcd"]["members"][index].update(changes)


def cert(node: str, name: str, **changes: Any) -> Edit:
    return lambda raw: certificate(raw, node, name).update(changes)


def expires_in(days: float) -> Edit:
    return lambda raw: certificate(raw, "cp2", "etcd/peer.crt").update(not_after=raw["taken"] + days * DAY)


def fact(node: str, name: str, **changes: Any) -> Edit:
    return lambda raw: host(raw, node)[name].update(changes)


def lease(**changes: Any) -> Edit:
    def edit(raw: Raw) -> None:
        for node in ("cp1", "cp2", "cp3"):
            host(raw, node)["leases"]["kube-scheduler"].update(changes)

    return edit


def unit(node: str, name: str, **changes: Any) -> Edit:
    return lambda raw: host(raw, node)["units"][name].update(changes)


def unknown_member(raw: Raw) -> None:
    raw["etcd"]["members"].append({"id": "ff", "name": "old", "peer_urls": ["https://10.9.9.9:2380"]})


def starting(raw: Raw) -> None:
    """As while a member receives gigabytes."""
    status("cp2", error="no answer")(raw)
    unit("cp2", "etcd", state="activating", sub="start")(raw)


def moved(raw: Raw) -> None:
    """As after DHCP gave the machine another address."""
    status("cp2", error="no answer")(raw)
    host(raw, "cp2")["etcd_lost_address"] = "10.9.9.9"


def put_back(raw: Raw) -> None:
    """As after a return to a snapshot of the virtual machine: etcd is started again and again."""
    status("cp2", error="no answer")(raw)
    unit("cp2", "etcd", state="activating", sub="auto-restart")(raw)
    host(raw, "cp2")["etcd_forgot"] = True


def no_vip(raw: Raw) -> None:
    for node in ("lb1", "lb2"):
        host(raw, node)["addresses"] = []


def without_certificate(node: str, name: str) -> Edit:
    def edit(raw: Raw) -> None:
        certificates = raw["nodes"][node]["certificates"]
        certificates.remove(certificate(raw, node, name))

    return edit


def flapping(raw: Raw) -> None:
    facts = host(raw, "cp1")
    facts["units"]["etcd"].update(restarts=4, started=facts["uptime"] - 5)


def another_ca(raw: Raw) -> None:
    host(raw, "lb2")["files"]["/etc/haproxy/kubernetes-ca.crt"] = "0"
    certificate(raw, "lb2", "kubernetes-ca.crt")["fingerprint"] = "0"


def kube_node(name: str, **changes: Any) -> Edit:
    def edit(raw: Raw) -> None:
        for node in ("cp1", "cp2", "cp3"):
            host(raw, node)["kube_nodes"][name].update(changes)

    return edit


def deleted(name: str) -> Edit:
    """As by kubectl delete node: the kubelet runs on, and does not register again."""

    def edit(raw: Raw) -> None:
        for node in ("cp1", "cp2", "cp3"):
            del host(raw, node)["kube_nodes"][name]

    return edit


def unknown_node(raw: Raw) -> None:
    for node in ("cp1", "cp2", "cp3"):
        nodes = host(raw, node)["kube_nodes"]
        nodes["old"] = {**nodes["wk1"], "ready": False}


def no_pod_network(raw: Raw) -> None:
    raw["plan"]["pod_network"] = "none"
    kube_node("wk1", ready=False, reason="container runtime network not ready: cni plugin not initialized")(raw)


def lagging(raw: Raw) -> None:
    statuses = raw["etcd"]["statuses"]
    statuses["cp2"].update(applied=statuses["cp1"]["index"] - 500)


def behind_jump_host(raw: Raw) -> None:
    raw["plan"].update(jump=True)
    raw.update(endpoint={"error": "timed out"})


PKI = "/etc/kubernetes/pki"
UFW = {"dropped_forwards": [{"chain": "ip filter FORWARD", "rule": "policy drop", "tool": "ufw"}]}


def issuer(**answer: Any) -> Edit:
    return lambda raw: host(raw, "cp2").update(issuers={"https://a.example": answer})


def enforcing(*, rules: bool = True, status: Raw | None = None, **state: str) -> Edit:
    """The inventory asks for NetworkPolicies, and wk1 alone has their service."""

    def edit(raw: Raw) -> None:
        raw["plan"]["network_policy"] = True
        units = host(raw, "wk1")["units"]
        host(raw, "wk1").update(policy_rules=rules, units=units | {"cpkit-policy": units["kubelet"] | state})
        host(raw, "wk1").update(policy_status=status)

    return edit


@pytest.mark.parametrize("status", [None, {"heartbeat_age": 2}], ids=["earlier release", "current"])
def test_a_working_policy_controller_is_not_reported(status: Raw | None) -> None:
    findings = judge(snapshot_with(enforcing(status=status)), ["node.policies"])
    assert "wk1" not in {finding.node for finding in findings}


CASES: list[tuple[str, str, str, str, Edit]] = [
    ("api.issuers", "warn", "cp2", "https://a.example is unreachable", issuer(problem="is unreachable")),
    ("api.issuers", "warn", "cp2", "not trusted", issuer(problem="is not trusted", wrong=True)),
    ("node.policies", "warn", "cp1", "not enforced yet", enforcing()),
    ("node.policies", "warn", "wk1", "no rules", enforcing(rules=False)),
    ("node.policies", "warn", "wk1", "not running", enforcing(state="failed", sub="failed")),
    ("node.policies", "warn", "wk1", "45 s", enforcing(status={"heartbeat_age": 45})),
    ("node.policies", "warn", "wk1", "x/big", enforcing(status={"rejected": ["x/big: why"], "rejected_count": 9})),
    ("node.pod_guard", "warn", "wk1", "not installed", lambda raw: host(raw, "wk1").update(pod_guard="not installed")),
    ("node.pod_guard", "warn", "cp2", "missing", lambda raw: host(raw, "cp2").update(pod_guard="no rules")),
    ("node.pod_guard", "warn", "wk1", "not running", lambda raw: host(raw, "wk1").update(pod_guard="stopped")),
    ("etcd.members", "warn", "cp2", "learner", status("cp2", learner=True)),
    ("etcd.members", "fail", "cp1", "never started", etcd_member(0, name="")),
    ("etcd.members", "fail", "", "not in the inventory", unknown_member),
    ("etcd.members", "fail", "cp1", "not a member", lambda raw: raw["etcd"]["members"].pop(0)),
    ("etcd.members", "fail", "cp3", "no leader", status("cp3", leader="")),
    ("etcd.members", "fail", "cp3", "read failed: timed out", status("cp3", linearizable="timed out")),
    ("etcd.members", "fail", "cp3", "not responding: timed out", status("cp3", error="timed out")),
    ("etcd.members", "fail", "cp2", "reverted to a snapshot", put_back),
    ("etcd.members", "fail", "cp2", "listen on 10.9.9.9", moved),
    ("etcd.members", "fail", "cp2", "etcd is starting", starting),
    ("etcd.leader", "fail", "cp1", "no member as the leader", status("cp1", leader="")),
    ("etcd.leader", "fail", "cp1", "ff as the leader", status("cp1", leader="ff")),
    ("etcd.term", "warn", "", "election", status("cp2", terms=[2, 3])),
    ("etcd.lag", "warn", "cp2", "behind", lagging),
    ("etcd.lag", "fail", "cp2", "behind", status("cp2", applied=1)),
    ("etcd.alarms", "fail", "cp1", "NOSPACE", status("cp1", alarms=["NOSPACE"])),
    ("etcd.size", "warn", "cp1", "85%", status("cp1", db_size=90, db_in_use=85, quota=100)),
    ("etcd.size", "fail", "cp1", "96%", status("cp1", db_size=98, db_in_use=96, quota=100)),
    ("etcd.size", "fail", "cp1", "file is at 98%", status("cp1", db_size=98, db_in_use=60, quota=100)),
    ("etcd.fragmentation", "warn", "cp1", "10% of", status("cp1", db_size=200 << 20, db_in_use=20 << 20)),
    ("etcd.hash", "fail", "cp2", "differ", status("cp2", hash=1)),
    ("etcd.hash", "unknown", "cp2", "no hash", status("cp2", hash=None)),
    ("etcd.hash", "warn", "cp2", "timed out", status("cp2", hash=None, hash_late=True)),
    ("etcd.hash", "unknown", "", "compaction", status("cp2", compacted=99999)),
    ("etcd.version", "warn", "cp2", "etcd 3.5.9", status("cp2", version="3.5.9")),
    (
        "api.ready",
        "fail",
        "cp1",
        "poststarthook/x",
        fact("cp1", "probes", readyz={"status": 500, "failed": ["poststarthook/x"]}),
    ),
    ("api.ready", "fail", "cp1", "HTTP 401", fact("cp1", "probes", readyz={"status": 401})),
    ("api.endpoint", "fail", "", "refused", lambda raw: raw.update(endpoint={"error": "refused"})),
    ("api.endpoint", "warn", "", "jump host", behind_jump_host),
    ("api.endpoint", "fail", "cp1", "timed out", fact("cp1", "probes", endpoint={"error": "timed out"})),
    ("api.endpoint", "unknown", "", "cluster CA", lambda raw: raw.update(endpoint=None)),
    (
        "api.version",
        "warn",
        "cp1",
        "kube-scheduler 1.35.4",
        fact("cp1", "components", **{"kube-scheduler": {"running": "1.35.4"}}),
    ),
    (
        "api.version",
        "warn",
        "cp1",
        "kube-apiserver would run",
        fact("cp1", "components", **{"kube-apiserver": {"running": "1.36.3", "selected": "1.37.2"}}),
    ),
    ("api.flags", "warn", "cp3", "profiling", fact("cp3", "flags", profiling="0")),
    ("api.trust", "warn", "cp3", "ca.crt", fact("cp3", "files", **{f"{PKI}/ca.crt": "0"})),
    (
        "api.encryption",
        "fail",
        "cp3",
        "encryption.yaml",
        fact("cp3", "files", **{"/etc/kubernetes/encryption.yaml": "0"}),
    ),
    ("api.tokens", "fail", "cp3", "sa.pub", fact("cp3", "files", **{f"{PKI}/sa.pub": "0"})),
    ("controllers.signer", "warn", "cp1", "ca.key", lambda raw: host(raw, "cp1").update(missing_key=f"{PKI}/ca.key")),
    ("controllers.lease", "fail", "", "renewed it 16 s ago", lease(age=16.0)),
    ("controllers.lease", "fail", "", "no instance", lease(holder="")),
    ("controllers.healthy", "fail", "cp1", "HTTP 500", fact("cp1", "probes", **{"kube-scheduler": {"status": 500}})),
    (
        "lb.backends",
        "fail",
        "cp2",
        "DOWN (L4CON) on lb1",
        fact("lb1", "servers", cp2={"status": "DOWN", "check": "L4CON"}),
    ),
    ("lb.backends", "warn", "cp2", "DRAIN on lb1", fact("lb1", "servers", cp2={"status": "DRAIN"})),
    (
        "lb.backends",
        "fail",
        "cp2",
        "missing from the HAProxy backend on lb1",
        lambda raw: host(raw, "lb1")["servers"].pop("cp2"),
    ),
    ("lb.trust", "warn", "lb2", "CA other than", another_ca),
    ("lb.vip", "fail", "", "no load balancer holds", no_vip),
    (
        "certs.present",
        "fail",
        "cp1",
        "missing certificates: scheduler.crt",
        without_certificate("cp1", "/scheduler.crt"),
    ),
    ("certs.present", "fail", "cp1", "cannot be read", cert("cp1", "/scheduler.crt", error="no PEM")),
    ("certs.expiry", "warn", "cp2", "expires in 29 days", expires_in(29)),
    ("certs.expiry", "fail", "cp2", "expires in 6 days", expires_in(6)),
    ("certs.valid", "fail", "cp2", "expired 3 days ago", expires_in(-3)),
    ("certs.valid", "fail", "cp2", "is not valid for another", cert("cp2", "etcd/peer.crt", not_before=4e9)),
    (
        "certs.chain",
        "fail",
        "cp2",
        "by etcd/ca.crt, not by ca.crt",
        cert("cp2", "/apiserver.crt", signed_by=f"{PKI}/etcd/ca.crt"),
    ),
    ("certs.chain", "fail", "cp2", "a CA that is not on this node", cert("cp2", "/apiserver.crt", signed_by="")),
    (
        "certs.rotation",
        "warn",
        "",
        "the etcd CA",
        lambda raw: host(raw, "cp2").update(rotation={"new": {"etcd": "f0"}}),
    ),
    ("certs.keys", "fail", "cp2", "does not match", cert("cp2", "/apiserver.crt", key="mismatch")),
    ("certs.keys", "fail", "cp2", "is missing", cert("cp2", "/apiserver.crt", key="absent")),
    ("certs.names", "fail", "cp2", "127.0.0.1", cert("cp2", "/apiserver.crt", sans=["kubernetes"])),
    (
        "certs.served",
        "fail",
        "cp2",
        "kube-apiserver on port 6443 has not loaded",
        cert("cp2", "/apiserver.crt", fingerprint="0"),
    ),
    ("node.units", "fail", "cp1", "etcd is failed", unit("cp1", "etcd", state="failed")),
    ("node.units", "fail", "lb1", "keepalived is not installed", unit("lb1", "keepalived", loaded="not-found")),
    (
        "node.units",
        "fail",
        "cp1",
        "kube-apiserver is activating",
        unit("cp1", "kube-apiserver", state="activating", sub="start"),
    ),
    ("node.units", "warn", "cp1", "restarted 4 times", flapping),
    ("node.disk", "warn", "cp1", "(15%)", fact("cp1", "disk", size=100, free=15)),
    ("node.disk", "fail", "cp1", "(1%)", fact("cp1", "disk", inodes_free=0.01)),
    ("node.clock", "warn", "cp1", "ahead of", lambda raw: raw["nodes"]["cp1"]["clock"].update(offset=2.0, error=0.1)),
    ("node.clock", "fail", "cp1", "behind", lambda raw: raw["nodes"]["cp1"]["clock"].update(offset=-60.0, error=0.1)),
    (
        "node.fsync",
        "fail",
        "cp1",
        "p99",
        lambda raw: host(raw, "cp1").update(fsync={"1.0": 0, "8.0": 100, "+Inf": 100}),
    ),
    ("node.peers", "fail", "cp2", "2380 is unreachable from cp1", fact("cp1", "peers", **{"cp2:2380": "timed out"})),
    ("node.forwarding", "fail", "wk1", "ip_forward is 0", lambda raw: host(raw, "wk1").update(forwarding=False)),
    ("node.forwarding", "fail", "wk1", "drops Pod traffic", lambda raw: host(raw, "wk1").update(UFW)),
    ("node.connections", "warn", "wk1", "90 of 100", lambda raw: host(raw, "wk1").update(connections=[90, 100])),
    ("node.connections", "fail", "wk1", "are dropped", lambda raw: host(raw, "wk1").update(connections=[99, 100])),
    ("dns.upstream", "warn", "wk1", "x is gone", lambda raw: host(raw, "wk1").update(pods_lack_dns="x is gone")),
    ("node.disk", "fail", "cp1", "mounted read-only", fact("cp1", "disk", read_only=True)),
    ("node.routes", "fail", "wk1", "flannel", lambda raw: host(raw, "wk1").update(overruled=["flannel"])),
    ("kubelet.units", "fail", "wk1", "flannel is failed", unit("wk1", "flannel", state="failed", sub="failed")),
    ("kubelet.ready", "fail", "wk2", "NotReady: it is away", kube_node("wk2", ready=False, reason="it is away")),
    ("kubelet.ready", "warn", "cp1", "DiskPressure", kube_node("cp1", pressure=["DiskPressure"])),
    ("kubelet.ready", "warn", "wk1", "no CNI plugin", no_pod_network),
    ("kubelet.ready", "warn", "old", "not in the inventory", unknown_node),
    ("kubelet.ready", "fail", "wk1", "not registered", deleted("wk1")),
    ("kubelet.ready", "fail", "wk1", "10.244.9.0/24", kube_node("wk1", pod_range="10.244.9.0/24")),
    ("kubelet.ready", "fail", "wk1", "not announced", kube_node("wk1", announced=False)),
    ("kubelet.ready", "warn", "cp1", "control-plane label", kube_node("cp1", labelled=False)),
    ("kubelet.version", "warn", "wk1", "kubelet 1.35.4", kube_node("wk1", version="1.35.4")),
    ("kubelet.schedulable", "warn", "wk1", "gets no new Pods", kube_node("wk1", cordoned=True)),
    ("kubelet.schedulable", "warn", "wk1", "for a change", kube_node("wk1", cordoned=True, drained=True)),
    ("dns.answers", "fail", "wk1", "CoreDNS failed: timed out", lambda raw: host(raw, "wk1").update(dns="timed out")),
    ("certs.present", "fail", "wk1", "missing certificates: kubelet.crt", without_certificate("wk1", "/kubelet.crt")),
]


def problems(snapshot: Snapshot, check: str) -> list[Finding]:
    return [finding for finding in judge(snapshot, [check]) if finding.level != "ok"]


@cases(("check", "level", "node", "words", "edit"), CASES)
def test_a_wrong_fact_is_reported(check: str, level: str, node: str, words: str, edit: Edit) -> None:
    before = problems(captured("healthy"), check)
    findings = [finding for finding in problems(snapshot_with(edit), check) if finding not in before]
    assert [
        finding for finding in findings if finding.level == level and finding.node == node and words in finding.text
    ]
    assert all(finding.hint for finding in findings)


FACTS: list[tuple[str, str, object, str]] = [
    ("cp1", "units", {}, "node.units"),
    ("cp1", "components", {}, "api.version"),
    ("cp1", "flags", {}, "api.flags"),
    ("cp1", "files", {}, "api.trust"),
    ("cp1", "files", {}, "api.encryption"),
    ("cp1", "probes", {}, "api.ready"),
    ("cp1", "probes", {}, "controllers.healthy"),
    ("cp1", "disk", None, "node.disk"),
    ("cp1", "fsync", {}, "node.fsync"),
    ("wk1", "forwarding", None, "node.forwarding"),
    ("lb1", "servers", {}, "lb.backends"),
    ("lb1", "files", {}, "lb.trust"),
]


@cases(("node", "name", "empty", "check"), FACTS)
def test_a_missing_fact_is_never_healthy(node: str, name: str, empty: object, check: str) -> None:
    snapshot = snapshot_with(lambda raw: host(raw, node).update({name: empty}))
    assert [finding.node for finding in judge(snapshot, [check]) if finding.blocks].count(node) >= 1


def test_another_pod_network_may_use_other_addresses_than_the_nodes() -> None:
    edits = kube_node("wk1", pod_range="", announced=False), lambda raw: raw["plan"].update(pod_network="none")
    assert problems(snapshot_with(*edits), "kubelet.ready") == []


def test_unreadable_certificates_are_not_healthy() -> None:
    snapshot = snapshot_with(lambda raw: raw["nodes"]["cp1"].update(certificates=[]))
    assert [finding.node for finding in judge(snapshot, ["certs.present"]) if finding.blocks] == ["cp1"]


def test_unread_leases_are_unknown() -> None:
    def forget(raw: Raw) -> None:
        for node in ("cp1", "cp2", "cp3"):
            host(raw, node)["leases"] = {}

    assert {finding.level for finding in judge(snapshot_with(forget), ["controllers.lease"])} == {"unknown"}


def test_a_clock_offset_within_its_error_is_not_reported() -> None:
    snapshot = snapshot_with(lambda raw: raw["nodes"]["cp1"]["clock"].update(offset=2.0, error=2.0))
    assert problems(snapshot, "node.clock") == []


def test_quantiles_are_interpolated_within_a_bucket() -> None:
    assert quantile({"0.001": 0, "0.002": 100, "+Inf": 100}, 0.5) == pytest.approx(0.0015)
    assert quantile({"0.001": 50, "+Inf": 100}, 0.99) == pytest.approx(0.001)
    assert quantile({"0.001": 0, "+Inf": 0}, 0.99) is None
    assert quantile({}, 0.99) is None


def test_databases_too_large_to_be_hashed_are_left_to_etcd() -> None:
    def grow(raw: Raw) -> None:
        for status in raw["etcd"]["statuses"].values():
            status.update(db_size=2 << 30, hash=None)

    (finding,) = judge(snapshot_with(grow), ["etcd.hash"])
    assert (finding.level, "not compared" in finding.text) == ("ok", True)

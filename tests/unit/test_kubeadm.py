"""A cluster of kubeadm's, captured from a real one: what is found there, and what may be advised."""

import re
from typing import Any

import pytest

from cpkit.health.certificates import credentials
from cpkit.health.checks import CHECKS, judge
from cpkit.health.gate import gate_after, gate_before
from cpkit.layout.remedies import KubeadmRemedies, Remedies
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, Raw, captured, certificate, document, host, snapshot_with, unreachable

NAME = "kubeadm/one_node"
DAY = 86400.0
# What refuses to run there, and units that do not exist.
USELESS = re.compile(
    r"cpkit (?!health|certs|gate|backup|etcd|rotate-certs)"
    r"|(systemctl \w+|journalctl -u) (etcd|kube-)|/opt/cpkit|\bNone\b"
)


def scheduler_stopped(raw: Raw) -> None:
    """As captured once its manifest had left the folder."""
    cp1 = host(raw, "cp1")
    cp1["units"]["kube-scheduler"] = {"state": "inactive", "sub": "dead", "loaded": "not-found"}
    cp1["components"]["kube-scheduler"] = {}
    cp1["probes"]["kube-scheduler"] = {"error": "Connection refused"}
    cp1["leases"]["kube-scheduler"]["holder"] = ""
    cp1["missing"]["served:10259"] = "Connection refused"


def unit(node: str, name: str, **changes: Any) -> Edit:
    return lambda raw: host(raw, node)["units"][name].update(changes)


def fact(name: str, value: object) -> Edit:
    return lambda raw: host(raw, "cp1").update({name: value})


def status(**changes: Any) -> Edit:
    return lambda raw: raw["etcd"]["statuses"]["cp1"].update(changes)


def later(days: float) -> Edit:
    return lambda raw: raw.update(taken=raw["taken"] + days * DAY)


def cert(name: str, **changes: Any) -> Edit:
    return lambda raw: certificate(raw, "cp1", name).update(changes)


def drop(name: str) -> Edit:
    return lambda raw: raw["nodes"]["cp1"]["certificates"].remove(certificate(raw, "cp1", name))


def stranger(raw: Raw) -> None:
    raw["etcd"]["members"].append({"id": "ff", "name": "old", "peer_urls": ["https://10.9.9.9:2380"]})


CASES: list[tuple[str, str, str, Edit]] = [
    ("node.units", "cp1", "kube-scheduler is not installed", scheduler_stopped),
    ("controllers.healthy", "cp1", "kube-scheduler is unhealthy: Connection refused", scheduler_stopped),
    ("controllers.lease", "", "kube-scheduler: no instance", scheduler_stopped),
    ("node.units", "cp1", "etcd is inactive", unit("cp1", "etcd", state="inactive", sub="dead")),
    ("kubelet.units", "wk1", "kubelet is inactive", unit("wk1", "kubelet", state="inactive", sub="dead")),
    ("api.ready", "cp1", "not ready: etcd", fact("probes", {"readyz": {"status": 500, "failed": ["etcd"]}})),
    ("api.flags", "cp1", "flags could not be read", fact("flags", {})),
    ("controllers.signer", "cp1", "ca.key is missing", fact("missing_key", "/etc/kubernetes/pki/ca.key")),
    ("node.manifests", "cp1", "etcd.bak", fact("duplicate_manifests", {"/etc/kubernetes/manifests/etcd.bak": "etcd"})),
    ("node.forwarding", "cp1", "ip_forward is 0", fact("forwarding", False)),
    ("node.disk", "cp1", "(1%)", fact("disk", {"path": "/", "size": 100, "free": 1})),
    ("kubelet.ready", "cp1", "not registered", fact("kube_nodes", {})),
    ("etcd.members", "cp1", "not responding: timed out", status(error="timed out")),
    ("etcd.members", "cp1", "data is missing", lambda raw: (status(error="-")(raw), fact("etcd_data", False)(raw))),
    ("etcd.members", "cp1", "a learner", status(learner=True)),
    ("etcd.members", "", "old (ff)", stranger),
    ("etcd.alarms", "cp1", "NOSPACE", status(alarms=["NOSPACE"])),
    ("etcd.alarms", "cp1", "CORRUPT", status(alarms=["CORRUPT"])),
    ("etcd.size", "cp1", "98%", status(db_size=99, db_in_use=98, quota=100)),
    ("certs.expiry", "cp1", "scheduler.conf expires in 10 days", later(354.5)),
    ("certs.expiry", "wk1", "kubelet-client-current.pem expires in 10 days", later(354.5)),
    ("certs.valid", "cp1", "controller-manager.conf expired", later(400)),
    ("certs.valid", "wk1", "kubelet-client-current.pem expired", later(400)),
    ("certs.expiry", "cp1", "etcd/ca.crt expires in", later(3640)),
    ("certs.present", "cp1", "missing certificates: scheduler.conf", drop("/scheduler.conf")),
    ("certs.keys", "cp1", "apiserver.crt does not match", cert("/apiserver.crt", key="mismatch")),
    ("certs.chain", "cp1", "apiserver.crt is signed by a CA", cert("/apiserver.crt", signed_by="")),
    ("certs.names", "cp1", "apiserver.crt has no SAN for 10.", cert("/apiserver.crt", sans=["kubernetes"])),
    ("certs.served", "cp1", "has not loaded apiserver.crt", cert("/apiserver.crt", fingerprint="0")),
    ("certs.served", "cp1", "kube-scheduler still uses", fact("outdated", ["kube-scheduler"])),
    ("node.reachable", "cp1", "cannot be reached", unreachable("cp1")),
]


@cases(("check", "node", "words", "edit"), CASES)
def test_a_fault_is_found_and_the_advice_works_there(check: str, node: str, words: str, edit: Edit) -> None:
    findings = judge(snapshot_with(edit, of=NAME))
    assert [
        finding for finding in findings if finding.check == check and finding.node == node and words in finding.text
    ], findings
    bad = [finding for finding in findings if finding.level != "ok"]
    assert [finding for finding in bad if not finding.hint or USELESS.search(finding.hint)] == []


@cases(("check", "node", "words", "edit"), CASES)
def test_no_advice_has_cpkit_change_a_cluster_of_kubespray(check: str, node: str, words: str, edit: Edit) -> None:
    findings = judge(snapshot_with(edit, lambda raw: raw["plan"].update(layout="kubespray"), of=NAME))
    assert [
        finding for finding in findings if finding.check == check and finding.node == node and words in finding.text
    ], findings
    assert [finding for finding in findings if re.search("cpkit (?!health|certs|gate|backup|etcd)", finding.hint)] == []


def test_a_cluster_without_pod_network_and_dns_lacks_nothing_else() -> None:
    problems = [
        " ".join((finding.level, finding.check, finding.node))
        for finding in judge(captured(NAME))
        if finding.level != "ok"
    ]
    assert problems == document(NAME)["expected"]


def test_what_only_clusters_have_that_cpkit_installed_is_not_judged() -> None:
    asked = {finding.check for finding in judge(captured(NAME), CHECKS)}
    assert asked.isdisjoint({"api.emulation", "certs.rotation", "node.timers"})


def test_every_other_remedy_is_one_of_kubeadms() -> None:
    shared = {name for name in vars(Remedies) if not name.startswith("_")} - vars(KubeadmRemedies).keys()
    assert shared == {"recover"}


def test_all_certificates_of_kubeadm_are_listed_and_fit() -> None:
    by_name = {credential.name: credential for credential in credentials(captured(NAME)) if credential.node == "cp1"}
    embedded = {f"{name}.conf" for name in ("admin", "super-admin", "controller-manager", "scheduler")}
    files = {"apiserver", "apiserver-etcd-client", "apiserver-kubelet-client", "front-proxy-client"}
    members = {"etcd/server", "etcd/peer", "etcd/healthcheck-client"}
    assert by_name.keys() >= embedded | files | members | {"kubelet-client-current.pem", "ca", "etcd/ca", "sa.key"}
    assert {credential.level for credential in by_name.values()} == {"ok"}
    assert all(credential.used_by for credential in by_name.values() if credential.kind != "ca")


@pytest.mark.parametrize(("edit", "back"), [(lambda _: None, True), (scheduler_stopped, False)])
def test_the_gate_judges_static_pods(edit: Edit, back: bool) -> None:
    snapshot = snapshot_with(edit, of=NAME)
    assert not any(finding.blocks for finding in gate_before(snapshot, "cp1"))
    assert any(finding.blocks for finding in gate_after(snapshot, "cp1")) != back

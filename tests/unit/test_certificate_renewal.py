"""Which certificates are renewed and why; the plan and the playbook agree."""

import datetime as dt
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from cpkit.change.leaves import RotateCertsOptions, renewal_pass
from cpkit.errors import Refused, Unreachable
from cpkit.etcd.client import MemberStatus
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.operations.rotate_certs import OPERATION, format_rotation_plan, plan_rotation
from cpkit.pki.authorities import Authorities, new_authorities
from cpkit.pki.certificates import certificate_to_pem, issue, key_from_pem, key_to_pem, new_key, profile_of
from cpkit.pki.leaves import ADMIN, LEAF_NAMES, MISFITS, HeldLeaf, Renewal, embedded_credentials, leaf_files, node_files
from cpkit.runs.run import open_run
from cpkit.snapshot.certificates import parse_certificates
from cpkit.snapshot.leaves import DueLeaf, RenewalTarget, due_leaves, node_identity
from cpkit.snapshot.model import DesiredState, EtcdFacts, Host, NodeFacts, Pem, Snapshot

DAY = 86400.0
PKI = "/etc/kubernetes/pki"
NODES = ("cp1", "cp2", "cp3")
Files = dict[str, str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    folder = tmp_path_factory.mktemp("inventory")
    hosts = ", ".join(f"{name}: {{ansible_host: 10.0.0.1{name[2]}}}" for name in NODES)
    (folder / "hosts.yml").write_text(f"all: {{children: {{control_plane: {{hosts: {{{hosts}}}}}}}}}\n")
    return load_cluster(folder)


def load_cluster(folder: Path, **variables: Any) -> Cluster:
    (folder / "group_vars").mkdir(exist_ok=True)
    lines = {"cluster_name": "prod", "cluster_endpoint": "api.example.org", **variables}
    (folder / "group_vars" / "all.yml").write_text("".join(f"{name}: {value}\n" for name, value in lines.items()))
    return load_inventory(folder)


@pytest.fixture(scope="module")
def authorities() -> Authorities:
    return new_authorities(key_type="ecdsa-p256", ca_days=3650)


@pytest.fixture(scope="module")
def installed(cluster: Cluster, authorities: Authorities) -> dict[str, Files]:
    """The files on each node after a bootstrap."""
    nodes = {node.name: NodeFacts(node.name, node.role, node.address) for node in cluster.control_plane}
    return {
        name: {file.path: file.content for file in node_files(node_identity(cluster, facts), authorities, {})}
        for name, facts in nodes.items()
    }


def snapshot_of(
    cluster: Cluster, nodes: dict[str, Files], *, after: float = 0.0, unreachable: tuple[str, ...] = ()
) -> Snapshot:
    """Return a snapshot, some days from now, of nodes with these files."""
    now = dt.datetime.now(dt.UTC).timestamp() + after * DAY
    plan = DesiredState.of(cluster)
    facts = {name: NodeFacts(name, "control_plane", plan.control_plane[name], error="no answer") for name in NODES}
    for name, files in nodes.items():
        if name not in unreachable:
            facts[name] = replace(facts[name], error="", host=Host(), certificates=parsed(pems(files)))
    return Snapshot(now, 0.1, plan, facts, EtcdFacts())


parsed = cache(parse_certificates)


def pems(files: Files) -> tuple[Pem, ...]:
    """Return certificates as the agent reports them."""
    certificates = []
    for path, content in files.items():
        certificate, key = (
            embedded_credentials(content) if path == ADMIN else (content, files.get(path[:-3] + "key", ""))
        )
        if path == ADMIN or path.endswith(".crt"):
            certificates.append(Pem(path, certificate, key_state(certificate, key)))
    return tuple(certificates)


@cache
def key_state(certificate: str, key: str) -> str:
    if not key:
        return "absent"
    try:
        same = x509.load_pem_x509_certificate(certificate.encode()).public_key() == key_from_pem(key).public_key()
    except ValueError:
        return "unreadable"
    return "match" if same else "mismatch"


def reasons(target: RenewalTarget) -> dict[str, dict[str, str]]:
    return {node: {name: leaf.why for name, leaf in leaves.items()} for node, leaves in target.nodes.items() if leaves}


def test_nothing_is_due_after_a_bootstrap(cluster: Cluster, installed: dict[str, Files]) -> None:
    assert reasons(due_leaves(cluster, snapshot_of(cluster, installed), Renewal())) == {}


def test_everything_is_renewed_on_demand(cluster: Cluster, installed: dict[str, Files]) -> None:
    target = due_leaves(cluster, snapshot_of(cluster, installed), Renewal(everything=True))
    assert {node: set(leaves) for node, leaves in reasons(target).items()} == {node: set(LEAF_NAMES) for node in NODES}
    assert {leaf.why for leaf in target.leaves} == {"requested"}


def test_only_the_named_certificates_are_renewed(cluster: Cluster, installed: dict[str, Files]) -> None:
    broken = {node: {**files, f"{PKI}/scheduler.crt": "rubbish"} for node, files in installed.items()}
    target = due_leaves(cluster, snapshot_of(cluster, broken), Renewal(only=frozenset({"etcd/peer", "admin.conf"})))
    assert reasons(target) == {node: {"etcd/peer": "requested", "admin.conf": "requested"} for node in NODES}


@pytest.mark.parametrize(("after", "count"), [(0, 0), (274, 0), (276, len(LEAF_NAMES)), (400, len(LEAF_NAMES))])
def test_certificates_are_due_ninety_days_before_they_expire(
    cluster: Cluster, installed: dict[str, Files], after: float, count: int
) -> None:
    target = due_leaves(cluster, snapshot_of(cluster, installed, after=after), Renewal())
    assert {len(leaves) for leaves in target.nodes.values()} == {count}


def test_certificates_of_the_future_are_due(cluster: Cluster, installed: dict[str, Files]) -> None:
    target = due_leaves(cluster, snapshot_of(cluster, installed, after=-2), Renewal())
    assert {leaf.why for leaf in target.leaves} == {"is not valid yet"}
    assert len(target.leaves) == len(NODES) * len(LEAF_NAMES)


def test_short_lived_certificates_are_due_in_the_last_third_of_their_lifetime() -> None:
    leaf = HeldLeaf("apiserver", "f", 0.0, 30 * DAY)
    assert Renewal().reason(leaf, 19 * DAY) == ""
    assert Renewal().reason(leaf, 21 * DAY) == "expires in 9 days"
    assert Renewal(days=25).reason(leaf, 6 * DAY) == "expires in 24 days"
    assert MISFITS.reason(leaf, 29 * DAY) == ""


def test_a_target_renews_exactly_the_named_certificate_and_only_once() -> None:
    renewal = Renewal(target={"apiserver": "old"})
    assert renewal.reason(HeldLeaf("apiserver", "old", 0, DAY), 0)
    assert not renewal.reason(HeldLeaf("apiserver", "new", 0, DAY, misfit="has expired"), 0)
    assert not renewal.reason(HeldLeaf("scheduler", "old", 0, DAY, misfit="has expired"), 0)
    assert (renewal.touches("apiserver"), renewal.touches("scheduler")) == (True, False)


def test_a_new_name_in_the_inventory_makes_the_api_servers_certificate_due(
    cluster: Cluster, installed: dict[str, Files], tmp_path: Path
) -> None:
    (tmp_path / "hosts.yml").write_text((cluster.inventory.parent / "hosts.yml").read_text())
    more = load_cluster(tmp_path, cluster_extra_sans="[new.example.org, 10.9.9.9]")
    target = due_leaves(more, snapshot_of(more, installed), Renewal())
    why = "lacks the SAN new.example.org, 10.9.9.9"
    assert reasons(target) == {node: {"apiserver": why} for node in NODES}


def test_api_servers_of_earlier_releases_are_administrators_and_the_plan_says_so(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    node = replace(node_identity(cluster, snapshot_of(cluster, installed).nodes["cp1"]), bound=False)
    earlier = {file.path: file.content for file in leaf_files(node, authorities, installed["cp1"])}
    target = due_leaves(cluster, snapshot_of(cluster, {**installed, "cp1": installed["cp1"] | earlier}), Renewal())
    why = "has the organization kubeadm:cluster-admins instead of (none)"
    assert reasons(target) == {"cp1": {"apiserver-kubelet-client": why}}


def with_another_key(files: Files, other: Files) -> Files:
    return files | {f"{PKI}/etcd/server.key": other[f"{PKI}/etcd/server.key"]}


def with_another_pair(files: Files, other: Files) -> Files:
    return files | {f"{PKI}/etcd/server.{kind}": other[f"{PKI}/etcd/server.{kind}"] for kind in ("crt", "key")}


def with_unreadable_certificate(files: Files, _other: Files) -> Files:
    return files | {f"{PKI}/etcd/server.crt": "rubbish"}


def without_certificate(files: Files, _other: Files) -> Files:
    return {path: content for path, content in files.items() if path != f"{PKI}/etcd/server.crt"}


def with_another_signer(files: Files, _other: Files) -> Files:
    held = x509.load_pem_x509_certificate(files[f"{PKI}/etcd/server.crt"].encode())
    other_cas, key = new_authorities(key_type="ecdsa-p256", ca_days=400), new_key("ecdsa-p256")
    made = issue(other_cas.etcd, profile_of(held), key=key, days=365)
    return files | {f"{PKI}/etcd/server.crt": certificate_to_pem(made), f"{PKI}/etcd/server.key": key_to_pem(key)}


@pytest.mark.parametrize(
    ("edit", "why"),
    [
        (with_another_key, "does not match its key"),
        (with_another_pair, "has the common name cp2 instead of cp1"),
        (with_unreadable_certificate, "cannot be read"),
        (without_certificate, "is missing"),
        (with_another_signer, "is signed by another CA"),
    ],
)
def test_a_broken_certificate_is_found_by_the_plan_and_replaced_by_the_playbook(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files], edit: Any, why: str
) -> None:
    snapshot = snapshot_of(cluster, installed)
    node = node_identity(cluster, snapshot.nodes["cp1"])
    broken_files = {**installed, "cp1": edit(installed["cp1"], installed["cp2"])}
    target = due_leaves(cluster, snapshot_of(cluster, broken_files), Renewal())
    assert reasons(target) == {"cp1": {"etcd/server": why}}
    renewal = Renewal(target=target.variables()["cp1"])
    after = broken_files["cp1"] | {
        f.path: f.content for f in leaf_files(node, authorities, broken_files["cp1"], renewal)
    }
    fixed = snapshot_of(cluster, {**broken_files, "cp1": after})
    assert reasons(due_leaves(cluster, fixed, Renewal())) == {}
    assert renewal_pass(target).done(fixed, "cp1")
    assert not renewal_pass(target).done(snapshot_of(cluster, broken_files), "cp1")


def test_the_playbook_renews_the_targets_certificates_with_new_keys_and_no_others(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    snapshot = snapshot_of(cluster, installed)
    target = due_leaves(cluster, snapshot, Renewal(only=frozenset({"apiserver", "admin.conf"})))
    node, held = node_identity(cluster, snapshot.nodes["cp2"]), installed["cp2"]
    renewal = Renewal(target=target.variables()["cp2"])
    first = {file.path: file.content for file in leaf_files(node, authorities, held, renewal)}
    assert {path for path in first if first[path] != held[path]} == {
        f"{PKI}/apiserver.crt",
        f"{PKI}/apiserver.key",
        ADMIN,
    }
    again = {file.path: file.content for file in leaf_files(node, authorities, held | first, renewal)}
    assert again == first, "a target is renewed once"


def test_a_key_and_its_certificate_are_written_one_after_the_other(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    node = node_identity(cluster, snapshot_of(cluster, installed).nodes["cp1"])
    paths = [file.path for file in leaf_files(node, authorities, {}) if file.path != ADMIN]
    assert [path[:-4] for path in paths[::2]] == [path[:-4] for path in paths[1::2]]


def test_an_unreachable_node_is_in_no_target(cluster: Cluster, installed: dict[str, Files]) -> None:
    target = due_leaves(cluster, snapshot_of(cluster, installed, unreachable=("cp2",)), Renewal(everything=True))
    assert sorted(target.nodes) == ["cp1", "cp3"]


def test_a_target_shrinks_as_certificates_are_replaced(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    before = snapshot_of(cluster, installed)
    target = due_leaves(cluster, before, Renewal(everything=True))
    assert RenewalTarget.from_journal(target.to_journal()) == target
    node = node_identity(cluster, before.nodes["cp3"])
    renewed = {file.path: file.content for file in leaf_files(node, authorities, {})}
    after = snapshot_of(cluster, {**installed, "cp3": installed["cp3"] | renewed})
    assert target.left(before) == target
    assert {name: len(leaves) for name, leaves in target.left(after).nodes.items()} == {"cp1": 12, "cp2": 12, "cp3": 0}


def test_a_node_is_not_done_while_its_previous_certificates_are_kept(
    cluster: Cluster, installed: dict[str, Files]
) -> None:
    snapshot = snapshot_of(cluster, installed)
    kept = replace(snapshot, nodes={**snapshot.nodes, "cp1": replace(snapshot.nodes["cp1"], host=Host(kept=True))})
    done = renewal_pass(RenewalTarget({"cp1": {}})).done
    assert done(snapshot, "cp1")
    assert not done(kept, "cp1")


def test_targets_are_merged_and_the_older_reason_is_kept() -> None:
    old = RenewalTarget({"cp1": {"apiserver": DueLeaf("cp1", "apiserver", "f1", "1", "requested")}})
    new = RenewalTarget(
        {
            "cp1": {name: DueLeaf("cp1", name, "f2", "2", "expires in 3 days") for name in ("apiserver", "scheduler")},
            "cp2": {"scheduler": DueLeaf("cp2", "scheduler", "f3", "3", "expires in 3 days")},
        }
    )
    total = old.over(new)
    assert {(leaf.node, leaf.name, leaf.why) for leaf in total.leaves} == {
        ("cp1", "apiserver", "requested"),
        ("cp1", "scheduler", "expires in 3 days"),
        ("cp2", "scheduler", "expires in 3 days"),
    }


def test_fingerprints_are_those_the_node_computes(cluster: Cluster, installed: dict[str, Files]) -> None:
    target = due_leaves(cluster, snapshot_of(cluster, installed), Renewal(everything=True))
    held = x509.load_pem_x509_certificate(installed["cp1"][f"{PKI}/apiserver.crt"].encode())
    assert target.variables()["cp1"]["apiserver"] == held.fingerprint(hashes.SHA256()).hex()


# Resume.


@pytest.fixture
def empty_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def record_run(cluster: Cluster, options: RotateCertsOptions, target: RenewalTarget, *, finished: bool = False) -> None:
    """Record a run that chose its target and was interrupted, or finished."""
    with open_run(cluster.name, OPERATION) as run:
        run.write("target", choice=options.choice, nodes=target.to_journal())
        if finished:
            run.write("finished")


ALL = RotateCertsOptions(Renewal(everything=True))


def renewed(cluster: Cluster, authorities: Authorities, installed: dict[str, Files], *nodes: str) -> Snapshot:
    """Return a snapshot after the certificates of these nodes were replaced."""
    snapshot, after = snapshot_of(cluster, installed), dict(installed)
    for name in nodes:
        node = node_identity(cluster, snapshot.nodes[name])
        after[name] = installed[name] | {file.path: file.content for file in leaf_files(node, authorities, {})}
    return snapshot_of(cluster, after)


@pytest.mark.usefixtures("empty_state")
def test_the_same_options_resume_a_rotation_and_renew_no_more(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    first = plan_rotation(cluster, snapshot_of(cluster, installed), ALL)
    assert (first.order, first.resumed) == (NODES, False)
    record_run(cluster, ALL, first.target)
    again = plan_rotation(cluster, renewed(cluster, authorities, installed, "cp1"), ALL)
    assert (again.order, again.resumed) == (("cp2", "cp3"), True)
    assert again.target.nodes["cp2"] == first.target.nodes["cp2"]
    done = plan_rotation(cluster, renewed(cluster, authorities, installed, *NODES), ALL)
    assert (done.order, done.resumed) == ((), False)


@pytest.mark.usefixtures("empty_state")
def test_a_finished_rotation_is_not_resumed(cluster: Cluster, installed: dict[str, Files]) -> None:
    first = plan_rotation(cluster, snapshot_of(cluster, installed), ALL)
    record_run(cluster, ALL, first.target, finished=True)
    again = plan_rotation(cluster, snapshot_of(cluster, installed), RotateCertsOptions(Renewal()))
    assert (again.order, again.resumed) == ((), False)


@pytest.mark.usefixtures("empty_state")
def test_other_certificates_are_added_to_an_unfinished_rotation(
    cluster: Cluster, authorities: Authorities, installed: dict[str, Files]
) -> None:
    only = RotateCertsOptions(Renewal(only=frozenset({"scheduler"})))
    record_run(cluster, only, plan_rotation(cluster, snapshot_of(cluster, installed), only).target)
    planned = plan_rotation(
        cluster, snapshot_of(cluster, installed), RotateCertsOptions(Renewal(only=frozenset({"apiserver"})))
    )
    assert {leaf.name for leaf in planned.target.leaves} == {"scheduler", "apiserver"}
    assert planned.resumed


@pytest.mark.usefixtures("empty_state")
def test_an_unreachable_node_is_planned_once_it_answers(cluster: Cluster, installed: dict[str, Files]) -> None:
    first = plan_rotation(cluster, snapshot_of(cluster, installed, unreachable=("cp3",)), ALL)
    assert (first.order, first.unknown) == (("cp1", "cp2"), ("cp3",))
    record_run(cluster, ALL, first.target)
    again = plan_rotation(cluster, snapshot_of(cluster, installed), ALL)
    assert again.order == NODES
    assert len(again.target.nodes["cp3"]) == len(LEAF_NAMES)


@pytest.mark.usefixtures("empty_state")
def test_an_unreachable_node_does_not_count_as_up_to_date(cluster: Cluster, installed: dict[str, Files]) -> None:
    with pytest.raises(Unreachable, match="cp2: cannot read the node's certificates: no answer"):
        plan_rotation(cluster, snapshot_of(cluster, installed, unreachable=("cp2",)), RotateCertsOptions(Renewal()))


@pytest.mark.usefixtures("empty_state")
def test_the_plan_lists_nodes_certificates_and_reasons(cluster: Cluster, installed: dict[str, Files]) -> None:
    text = format_rotation_plan(
        "prod", plan_rotation(cluster, snapshot_of(cluster, installed, after=400), RotateCertsOptions(Renewal()))
    )
    assert text.splitlines()[:4] == [
        "prod: certificates to renew, one node at a time, restarting the controllers:",
        *(f"  {node}  all 12 certificates: has expired" for node in NODES),
    ]


def test_an_expired_cluster_without_quorum_is_not_renewed_node_by_node(
    cluster: Cluster, installed: dict[str, Files]
) -> None:
    expired, due = snapshot_of(cluster, installed, after=400), RotateCertsOptions(Renewal())
    assert plan_rotation(cluster, expired, due).order
    silent = EtcdFacts(statuses={name: MemberStatus(error="no answer") for name in NODES[1:]})
    with pytest.raises(Refused, match="1 of 3 etcd members are reachable") as refused:
        plan_rotation(cluster, replace(expired, etcd=silent), due)
    assert "--recover-expired" in refused.value.hint

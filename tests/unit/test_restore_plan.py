"""What blocks a restore before anything is stopped, and how an interrupted one is resumed or rolled back."""

import json
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from cpkit.ansible import Play
from cpkit.backup.archive import Manifest, Object
from cpkit.backup.contents import COMPARED_FILES, MANIFEST
from cpkit.backup.files import archive_name
from cpkit.backup.verify import VerifiedBackup
from cpkit.errors import CpkitError, Refused, Unreachable, UsageError
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.layout.paths import ENCRYPTION
from cpkit.operations.restore.checks import (
    RestoreOptions,
    check_kubeadm_servers,
    cluster_without_lost,
    find_objections,
    next_revision,
    refuse_other_restore,
    refuse_repeated_restore,
    restore_to_abort,
    wrong_revisions,
)
from cpkit.operations.restore.restore import CheckedRestore, format_plan, wrong_counts
from cpkit.snapshot.agent import services
from cpkit.snapshot.in_progress import restore_in_progress
from cpkit.snapshot.manifests import EtcdStorage
from cpkit.snapshot.model import Disk
from cpkit.snapshot.restore import RESTORE_STAGES, RestoreFacts, RestoreMarker
from tests.unit.cases import cases
from tests.unit.health_snapshots import host, snapshot_with
from tests.unit.manifests import make_manifest

NAMES = ("cp1", "cp2", "cp3")
SIZE = 100 << 20
BACKUP = "lab-20310506T070809Z-r42"
FILES = {archive_name(path): path.encode() for path in COMPARED_FILES}
DIGESTS = {path: sha256(path.encode()).hexdigest() for path in COMPARED_FILES}


@cache
def cluster() -> Cluster:
    return load_inventory(Path(__file__).parents[2] / "inventories" / "lab")


def manifest(**changes: Any) -> Manifest:
    fields: dict[str, Any] = {"cluster": "lab", "nodes": {n.name: n.address for n in cluster().control_plane}}
    return make_manifest(**fields | changes)


def backup(files: dict[str, bytes] = FILES, **changes: Any) -> VerifiedBackup:
    return VerifiedBackup(manifest(**changes), files, Object(SIZE, "f" * 64))


def node_facts(**more: Any) -> RestoreFacts:
    fields: dict[str, Any] = {
        "cluster": "lab",
        "digests": DIGESTS,
        "member": True,
        "data_size": SIZE,
        "data_disk": Disk(device=1, free=10 * SIZE),
        "snapshot_disk": Disk(device=1, free=10 * SIZE),
        "etcdutl": "3.6.16",
        "kubernetes": "1.36.3",
    }
    return RestoreFacts(**fields | more)


def facts_with(**facts: RestoreFacts) -> dict[str, RestoreFacts]:
    return {name: facts.get(name, node_facts()) for name in NAMES}


def at_stage(stage: str, *, restore: str = "id", backup: str = BACKUP) -> RestoreFacts:
    return node_facts(marker=RestoreMarker(restore, backup, stage, f"/var/lib/etcd.before-{restore}"))


def without(*names: str) -> dict[str, bytes]:
    return {name: data for name, data in FILES.items() if name not in names}


def test_a_backup_of_this_cluster_can_be_restored() -> None:
    assert find_objections(cluster(), backup(), facts_with(), None) == ()


# What is wrong, and the finding: its level, check, node and a part of its text.
REFUSALS: list[tuple[str, dict[str, Any], dict[str, RestoreFacts], tuple[str, str, str, str]]] = [
    (
        "older Kubernetes",
        {"kubernetes": "1.35.4"},
        {},
        ("fail", "restore.kubernetes", "", "from Kubernetes 1.35.4"),
    ),
    (
        "newer Kubernetes",
        {"kubernetes": "1.37.2"},
        {},
        ("fail", "restore.kubernetes", "", "from Kubernetes 1.37.2"),
    ),
    (
        "unknown Kubernetes",
        {"kubernetes": ""},
        {},
        ("fail", "restore.kubernetes", "", "does not record its Kubernetes version"),
    ),
    ("older etcd", {"etcd": "3.5.26"}, {}, ("fail", "restore.etcd", "", "etcd 3.5.26, but the inventory")),
    ("newer etcd", {"etcd": "3.7.3"}, {}, ("fail", "restore.etcd", "", "etcd 3.7.3, but the inventory")),
    (
        "no encryption key",
        {"files": without("encryption.yaml")},
        {},
        ("fail", "restore.keys", "", "the backup lacks the encryption keys"),
    ),
    (
        "no private key",
        {"files": without("pki/ca.key", "pki/sa.key")},
        {},
        ("fail", "restore.keys", "", "the backup lacks pki/ca.key and pki/sa.key"),
    ),
    (
        "another CA",
        {},
        {"cp2": node_facts(digests=DIGESTS | {"/etc/kubernetes/pki/ca.crt": "0" * 64})},
        ("fail", "restore.keys", "cp2", "/etc/kubernetes/pki/ca.crt differs from the certificate in the backup"),
    ),
    (
        "another key",
        {},
        {"cp2": node_facts(digests=DIGESTS | {"/etc/kubernetes/pki/etcd/ca.key": "0" * 64})},
        ("fail", "restore.keys", "cp2", "/etc/kubernetes/pki/etcd/ca.key differs from the key in the backup"),
    ),
    (
        "another encryption key",
        {},
        {"cp3": node_facts(digests=DIGESTS | {ENCRYPTION: "0" * 64})},
        ("fail", "restore.keys", "cp3", "so the restored Secrets could not be read"),
    ),
    (
        "too little disk",
        {},
        {"cp1": node_facts(data_disk=Disk(device=1, free=3 * SIZE))},
        ("fail", "restore.disk", "cp1", "300 MiB free on etcd's disk, 428 MiB needed"),
    ),
    (
        "too little room for the snapshot",
        {},
        {"cp1": node_facts(snapshot_disk=Disk(device=2, free=SIZE))},
        ("fail", "restore.disk", "cp1", "100 MiB free on the disk with /var/lib/cpkit, 228 MiB needed"),
    ),
    (
        "unreachable node",
        {},
        {"cp3": RestoreFacts(error="no route", hint="Look.")},
        ("unknown", "restore.reach", "cp3", "unreachable: no route"),
    ),
    (
        "a node of another cluster",
        {},
        {"cp3": node_facts(cluster="prod")},
        ("fail", "restore.cluster", "cp3", "the node belongs to cluster prod"),
    ),
    (
        "another etcdutl",
        {},
        {"cp3": node_facts(etcdutl="3.7.3")},
        ("fail", "restore.binaries", "cp3", "etcd 3.7.3 is installed"),
    ),
    (
        "another API server",
        {},
        {"cp3": node_facts(kubernetes="1.37.2")},
        ("fail", "restore.binaries", "cp3", "Kubernetes 1.37.2 is installed"),
    ),
]


@cases(("fields", "facts", "expected"), [row[1:] for row in REFUSALS])
def test_each_problem_blocks_the_restore_with_a_hint(
    fields: dict[str, Any], facts: dict[str, RestoreFacts], expected: tuple[str, str, str, str]
) -> None:
    objections = find_objections(cluster(), backup(**fields), facts_with(**facts), None)
    level, check, node, text = expected
    assert [(objection.level, objection.check, objection.node) for objection in objections] == [(level, check, node)]
    assert text in objections[0].text
    assert objections[0].blocks
    assert objections[0].hint


def test_all_problems_are_reported_at_once() -> None:
    facts = {"cp1": node_facts(data_disk=Disk(device=1, free=0)), "cp2": RestoreFacts(error="gone")}
    objections = find_objections(cluster(), backup(etcd="3.7.3"), facts_with(**facts), None)
    assert {objection.check for objection in objections} == {"restore.etcd", "restore.disk", "restore.reach"}


@cases(
    ("markers", "backup", "named", "refused"),
    [
        ({}, BACKUP, False, False),
        ({"cp1": at_stage("done")}, BACKUP, True, True),
        ({"cp1": at_stage("done")}, "lab-20310506T080000Z-r50", False, True),
        ({"cp1": at_stage("done")}, "lab-20310506T080000Z-r50", True, False),
        ({"cp1": at_stage("serving")}, BACKUP, True, False),
    ],
)
def test_a_finished_restore_is_repeated_only_on_request(
    markers: dict[str, RestoreFacts], backup: str, named: bool, refused: bool
) -> None:
    with pytest.raises(Refused, match="has finished") if refused else nullcontext():
        refuse_repeated_restore(facts_with(**markers), backup, named=named)


@pytest.mark.parametrize("flag", ["wal-dir", "data-dir"])
def test_a_wal_or_data_directory_set_by_extra_args_is_refused(flag: str) -> None:
    spec = cluster().spec.model_copy(update={"etcd_extra_args": {flag: "/elsewhere"}})
    objections = find_objections(replace(cluster(), spec=spec), backup(), facts_with(), None)
    assert [objection.text for objection in objections] == [
        f"etcd_extra_args sets {flag}; a restore supports only etcd_data_dir"
    ]


def test_a_backup_taken_without_quorum_is_only_warned_of() -> None:
    source = replace(manifest().source, quorum=False)
    objections = find_objections(cluster(), backup(source=source), facts_with(), None)
    assert [(objection.level, objection.blocks) for objection in objections] == [("warn", False)]


def test_another_patch_version_is_accepted() -> None:
    assert find_objections(cluster(), backup(kubernetes="1.36.0", etcd="3.6.99"), facts_with(), None) == ()


def test_disk_space_that_an_interrupted_run_has_used_is_not_required_again() -> None:
    full = {name: at_stage("prepared") for name in NAMES}
    full = {
        name: replace(node, data_disk=Disk(device=1, free=0), snapshot_disk=Disk(device=1, free=0))
        for name, node in full.items()
    }
    assert find_objections(cluster(), backup(), full, restore_in_progress(full)) == ()
    begun = full | {"cp2": replace(at_stage("begun"), data_disk=Disk(device=1, free=0))}
    assert [
        objection.node for objection in find_objections(cluster(), backup(), begun, restore_in_progress(begun))
    ] == ["cp2"]


def test_a_lost_node_is_left_out_while_the_others_are_a_majority() -> None:
    assert [node.name for node in cluster_without_lost(cluster(), frozenset({"cp2"})).control_plane] == ["cp1", "cp3"]
    assert cluster_without_lost(cluster(), frozenset()) == cluster()
    with pytest.raises(Refused, match="without cp1 and cp2, no majority of the 3"):
        cluster_without_lost(cluster(), frozenset({"cp1", "cp2"}))
    four = replace(cluster(), control_plane=(*cluster().control_plane, replace(cluster().control_plane[0], name="cp4")))
    with pytest.raises(Refused, match="without cp3 and cp4, no majority of the 4"):  # the others could be one, too
        cluster_without_lost(four, frozenset({"cp3", "cp4"}))
    with pytest.raises(UsageError, match="'cp9' is not a control-plane node"):
        cluster_without_lost(cluster(), frozenset({"cp9"}))


def test_without_markers_no_restore_is_in_progress() -> None:
    assert restore_in_progress(facts_with()) is None
    assert restore_in_progress({name: at_stage("done") for name in NAMES}) is None
    refuse_other_restore(None, BACKUP, facts_with())


@cases("stage", RESTORE_STAGES[:-1])
def test_an_interrupted_restore_resumes_only_with_the_same_backup(stage: str) -> None:
    restore = restore_in_progress(facts_with(cp2=at_stage(stage), cp1=at_stage(stage), cp3=at_stage(stage)))
    assert restore is not None
    assert (restore.restore, restore.backup) == ("id", BACKUP)
    refuse_other_restore(restore, BACKUP, facts_with())
    with pytest.raises(Refused, match=f"a restore of {BACKUP} is in progress"):
        refuse_other_restore(restore, "lab-20310506T080000Z-r50", facts_with())


@cases("stage", ["begun", "prepared", "held", "quiet", "stopped", "switched"])
def test_a_node_that_has_not_begun_joins_the_restore(stage: str) -> None:
    facts = facts_with(cp2=at_stage(stage))
    restore = restore_in_progress(facts)
    assert restore is not None
    assert restore.stages == {"cp1": "", "cp2": stage, "cp3": ""}
    refuse_other_restore(restore, BACKUP, facts)


@pytest.mark.parametrize("stage", ["committed", "started", "serving", "done"])
def test_a_node_that_lost_its_copy_is_refused_once_etcd_may_have_started(stage: str) -> None:
    facts = facts_with(cp1=at_stage("committed"), cp2=at_stage(stage))
    restore = restore_in_progress(facts)
    with pytest.raises(Refused, match="this node has lost its copy") as caught:
        refuse_other_restore(restore, BACKUP, facts)
    assert caught.value.node == "cp3"


def test_finished_nodes_belong_to_the_unfinished_restore() -> None:
    facts = facts_with(cp1=at_stage("serving"), cp2=at_stage("done"), cp3=at_stage("done"))
    restore = restore_in_progress(facts)
    assert restore is not None
    refuse_other_restore(restore, BACKUP, facts)


def test_several_restores_are_never_mixed() -> None:
    with pytest.raises(Refused, match=r"cp1 from .* and cp2 from other"):
        restore_in_progress(facts_with(cp1=at_stage("begun"), cp2=at_stage("begun", restore="x", backup="other")))


def test_a_restore_that_is_being_rolled_back_cannot_continue() -> None:
    facts = facts_with(cp1=at_stage("aborting"), cp2=at_stage("switched"), cp3=at_stage("switched"))
    restore = restore_in_progress(facts)
    with pytest.raises(Refused, match="is being rolled back"):
        refuse_other_restore(restore, BACKUP, facts)
    assert restore_to_abort(restore, facts).restore == "id"


@cases("stage", ["begun", "prepared", "held", "quiet", "stopped", "switched"])
def test_a_restore_can_be_rolled_back_until_etcd_may_have_started(stage: str) -> None:
    facts = facts_with(cp1=at_stage(stage), cp2=at_stage("begun"))
    assert restore_to_abort(restore_in_progress(facts), facts).backup == BACKUP


@cases(
    ("facts", "kind", "message"),
    [
        ({}, UsageError, "no restore is in progress"),
        ({"cp1": at_stage("done")}, UsageError, "no restore is in progress"),
        ({"cp1": at_stage("committed"), "cp2": at_stage("switched")}, Refused, "cannot be rolled back"),
        ({"cp1": at_stage("done"), "cp2": at_stage("serving")}, Refused, "cannot be rolled back"),
        ({"cp1": at_stage("switched"), "cp3": RestoreFacts(error="gone")}, Unreachable, "is unknown: gone"),
    ],
)
def test_a_rollback_is_refused_when_it_is_too_late_or_unknown(
    facts: dict[str, RestoreFacts], kind: type[CpkitError], message: str
) -> None:
    node_facts = facts_with(**facts)
    with pytest.raises(kind, match=message):
        restore_to_abort(restore_in_progress(node_facts), node_facts)


def test_a_refused_rollback_names_the_old_data() -> None:
    node_facts = {name: at_stage("started") for name in NAMES}
    with pytest.raises(Refused) as caught:
        restore_to_abort(restore_in_progress(node_facts), node_facts)
    assert "cp1:/var/lib/etcd.before-id, cp2:/var/lib/etcd.before-id and cp3:" in caught.value.hint


def test_the_plan_shows_what_is_undone_and_each_nodes_stage() -> None:
    options = RestoreOptions("/srv", manifest(), None)

    def plan(facts: dict[str, RestoreFacts]) -> str:
        return format_plan(cluster(), options, CheckedRestore(backup(), facts, restore_in_progress(facts), (), 1))

    assert "All writes since 2031-05-06 07:08:09 UTC will be lost" in plan(facts_with())
    assert "12 keys" in plan(facts_with())
    assert "cp2  reached stage switched" in plan(facts_with(cp2=at_stage("switched")))


@cases(
    ("counts", "wrong"),
    [
        ({"configmaps": 5, "events": 7}, []),
        ({"configmaps": 5, "events": 3}, []),  # they expire
        ({"configmaps": 5}, []),
        ({"configmaps": 5, "events": 8}, ["events: 8 of 7"]),
        ({"configmaps": 4, "events": 7}, ["configmaps: 4 of 5"]),
        ({"configmaps": 5, "events": 7, "pods": 1}, ["pods: 1 of 0"]),
    ],
)
def test_object_counts_are_compared_with_the_manifest(counts: dict[str, int], wrong: list[str]) -> None:
    assert wrong_counts(manifest(), counts) == wrong
    assert wrong_counts(manifest(newer=1), counts) == []  # written while the snapshot began
    assert wrong_counts(manifest(resources=None), counts) == []


EMPTY = RestoreFacts(
    digests=dict.fromkeys(COMPARED_FILES, ""),
    data_disk=Disk(device=1, free=10 * SIZE),
    snapshot_disk=Disk(device=1, free=10 * SIZE),
)


def test_missing_files_are_accepted_and_different_ones_refused() -> None:
    assert find_objections(cluster(), backup(), dict.fromkeys(NAMES, EMPTY), None) == ()
    facts = dict.fromkeys(NAMES, EMPTY)
    facts["cp1"] = replace(EMPTY, digests=dict(EMPTY.digests) | {"/etc/kubernetes/pki/ca.crt": "0" * 64})
    facts["cp2"] = replace(EMPTY, cluster="prod")
    objections = find_objections(cluster(), backup(), facts, None)
    assert [(objection.check, objection.node) for objection in objections] == [
        ("restore.keys", "cp1"),
        ("restore.cluster", "cp2"),
    ]


@cases(
    ("facts", "lacking"),
    [
        (EMPTY, True),
        (replace(EMPTY, digests=DIGESTS), True),  # interrupted after the keys
        (node_facts(digests=DIGESTS | {ENCRYPTION: ""}), True),
        (node_facts(etcdutl=""), True),
        (node_facts(member=False), False),
        (RestoreFacts(error="gone"), False),
    ],
)
def test_a_machine_that_lacks_anything_is_prepared_first(facts: RestoreFacts, lacking: bool) -> None:
    assert facts.lacking is lacking


@cases(
    ("now", "reached"),
    [
        (1_900_000_000.0, [42]),
        (1_900_000_000.0, [42, 1_900_000_060 * 100_000]),  # the clock was set back since the last restore
        (0.0, [42, 7]),
    ],
)
def test_revisions_only_grow(now: float, reached: list[int]) -> None:
    assert next_revision(now, reached) > max(reached)
    assert next_revision(now + 1, [next_revision(now, reached)]) > next_revision(now, reached) + 100_000


def test_a_resumed_restore_keeps_its_revision() -> None:
    begun = node_facts(marker=RestoreMarker("id", BACKUP, "begun", revision=1_900_000_000_000))
    restore = restore_in_progress(facts_with(cp2=begun))
    assert restore is not None
    assert restore.revision == 1_900_000_000_000


@pytest.mark.parametrize(("issuer", "refused"), [("https://new.example", False), ("https://other.example", True)])
def test_kubeadms_api_servers_are_compared_as_they_run(issuer: str, refused: bool) -> None:
    """Its inventory has neither the second family of addresses nor, if it was written by hand, the issuer."""
    networks, old = "--service-cluster-ip-range=10.7.0.0/16,fd00::/108", "--service-account-issuer=https://old.example"
    command = ["kube-apiserver", networks, "--service-account-issuer=https://new.example", old]
    pod = json.dumps({"spec": {"containers": [{"name": "kube-apiserver", "command": command}]}})
    taken = backup(without("units/kube-apiserver.service") | {MANIFEST: pod.encode()})
    adopted = replace(cluster(), spec=cluster().spec.model_copy(update={"cluster_layout": "kubeadm"}))
    running = services.flags(f"kube-apiserver\0{networks}\0--service-account-issuer={issuer}\0{old}".encode())
    snapshot = snapshot_with(lambda raw: host(raw, "cp2").update(flags=running))
    snapshot = replace(snapshot, plan=replace(snapshot.plan, layout="kubeadm", control_plane={"cp2": ""}))
    objections = [*find_objections(adopted, taken, facts_with(), None), *check_kubeadm_servers(taken, snapshot)]
    assert [objection.node for objection in objections if objection.check == "restore.settings"] == (
        ["cp2"] if refused else []
    )


def test_settings_that_the_data_depends_on_must_match() -> None:
    def found(network: str) -> list[str]:
        unit = f"ExecStart=/x \\\n  --service-cluster-ip-range={network} \\\n  --profiling=false\n".encode()
        files = FILES | {"units/kube-apiserver.service": unit}
        return [objection.text for objection in find_objections(cluster(), backup(files), facts_with(), None)]

    assert found("10.96.0.0/12") == []
    assert found("10.7.0.0/16") == [
        "the backup's API server had --service-cluster-ip-range=10.7.0.0/16, but the inventory has 10.96.0.0/12"
    ]


def test_a_lost_node_stays_left_out_when_another_one_is_lost_meanwhile() -> None:
    play = Play("site.yml", Path("hosts.yml"))
    assert play.without([]).limit == ""
    assert play.without(["cp3"]).without([]).limit == "all:!cp3"
    assert play.without(["cp3"]).without(["wk2", "wk1"]).limit == "all:!cp3:!wk1:!wk2"


@cases(
    ("facts", "check"),
    [
        ({"duplicate_manifests": {"/etc/kubernetes/manifests/etcd.yaml.backup": "etcd"}}, "restore.manifests"),
        ({"storage": EtcdStorage(problem="no volume")}, "restore.data_dir"),
        ({"storage": EtcdStorage("/var/lib/etcd", "/fast")}, "restore.data_dir"),
        ({"other_database": "/srv/member/snap/db"}, "restore.data_dir"),
    ],
)
def test_a_node_whose_etcd_would_miss_the_swap_is_refused(facts: dict[str, Any], check: str) -> None:
    objections = find_objections(cluster(), backup(), facts_with(cp2=node_facts(**facts)), None)
    assert [(finding.check, finding.node, finding.level) for finding in objections] == [(check, "cp2", "fail")]


def test_a_member_that_kept_its_old_revision_is_not_restored() -> None:
    old = next_revision(1e9, [42])  # as after an earlier restore
    expected = next_revision(1e9, [old])
    (wrong,) = wrong_revisions(expected, {"cp1": expected + 7, "cp2": old + 5000, "cp3": expected - 1})
    assert "cp2" in wrong


def test_a_restore_can_be_aborted_again_once_every_node_has_rejected_the_data() -> None:
    rejected = node_facts(marker=RestoreMarker("id", BACKUP, "started", rejected=True))
    facts = dict.fromkeys(NAMES, rejected)
    assert restore_to_abort(restore_in_progress(facts), facts).restore == "id"
    facts["cp2"] = at_stage("started")
    with pytest.raises(Refused):
        restore_to_abort(restore_in_progress(facts), facts)

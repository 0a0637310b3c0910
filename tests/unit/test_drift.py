"""Read drift from Ansible's events, plan how to reconcile it, and refuse what cannot change in place."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import permutations, product
from typing import Any

from cpkit.change.refusals import refuse_version_changes
from cpkit.change.rolling import pending_nodes
from cpkit.operations.reconfigure.changes import (
    AUTHENTICATION,
    Change,
    Diff,
    changes_from_events,
    interrupted_changes,
    leaf_changes,
    node_changes,
)
from cpkit.operations.reconfigure.plan import (
    BALANCERS,
    COMPONENTS,
    FILES,
    FINISH,
    LEAVES,
    REGISTER,
    STOPPED,
    format_drift,
    group_of,
    group_pass,
    plan_changes,
)
from cpkit.operations.reconfigure.reconfigure import ReconfigureResult
from cpkit.operations.reconfigure.refusals import FIXED_SETTINGS, UNITS, refuse_fixed_settings, refuse_issuers
from cpkit.output.reconfigure import drift_json, reconfigure_summary
from cpkit.snapshot.model import Snapshot
from tests.unit.cases import cases
from tests.unit.health_snapshots import Raw, captured, host, snapshot_with

NODES, LBS = ("cp1", "cp2", "cp3"), ("lb1", "lb2")
HEALTHY = captured("healthy")
ETCD, API = f"{UNITS}/etcd.service", f"{UNITS}/kube-apiserver.service"


def unit_text(**flags: str) -> str:
    words = [f"  --{name.replace('_', '-')}={value}" for name, value in flags.items()]
    return "[Service]\nExecStart=/opt/cpkit/x \\\n" + " \\\n".join(words) + "\nRestart=always\n"


def diff(path: str, before: str, after: str) -> dict[str, str]:
    return {"before_header": path, "after_header": path, "before": before, "after": after}


def task(role: str, name: str = "Install and start it") -> dict[str, Any]:
    return {"event": "task", "role": role, "name": name}


def host_event(node: str, state: str = "changed", **more: Any) -> dict[str, Any]:
    return {"event": "host", "host": node, "task": "", "state": state, **more}


def restart(node: str, component: str, *diffs: tuple[str, str, str], action: str = "restart") -> Change:
    paths = tuple(path for path, _, _ in diffs)
    return Change(node, component, action, paths, "", tuple(Diff(*diff) for diff in diffs))


def test_units_and_their_files_are_read_from_events() -> None:
    units = [
        {"unit": "haproxy.service", "action": "reload", "paths": ["/etc/haproxy/haproxy.cfg"], "why": ""},
        {"unit": "keepalived.service", "action": "start", "paths": [], "why": ""},
    ]
    differ = [diff("/etc/haproxy/haproxy.cfg", "a\n", "b\n")]
    event = host_event("lb1", paths=["/etc/haproxy/haproxy.cfg"], diff=differ, units=units)
    changes = changes_from_events([task("load_balancer"), event, host_event("lb2", "ok")])
    assert [(change.node, change.component, change.action, len(change.diffs)) for change in changes] == [
        ("lb1", "haproxy", "reload", 1),
        ("lb1", "keepalived", "start", 0),
    ]


def test_pki_files_are_named_by_the_task_without_keys_alone() -> None:
    paths = ["/etc/kubernetes/scheduler.kubeconfig"]
    changes = list(
        changes_from_events(
            [task("pki"), host_event("cp1"), host_event("cp2", "ok"), host_event("cp1", "ok", paths=paths)]
        )
    )
    assert changes == [Change("cp1", "PKI", "write", tuple(paths))]


def test_a_task_without_files_is_described_by_its_name() -> None:
    changes = list(changes_from_events([task("kube_apiserver", "Bind the administrators"), host_event("cp1")]))
    assert changes == [Change("cp1", "kube-apiserver", "write", (), "Bind the administrators")]
    assert group_of(changes[0]) is FINISH, "no API server is restarted for it"


@cases("state", ["ok", "skipped", "failed", "unreachable", "ignored"])
def test_what_did_not_change_is_no_drift(state: str) -> None:
    assert not list(changes_from_events([task("etcd"), host_event("cp1", state, paths=["/x"])]))


def test_every_change_belongs_to_one_step() -> None:
    assert group_of(*leaf_changes({"cp1": {"apiserver": "lacks a name"}})) is LEAVES
    for component in ("files", "binaries", "PKI"):
        assert group_of(Change("cp1", component, "write")) is FILES
    for component, action in product(("haproxy", "keepalived"), ("reload", "start", "enable")):
        assert group_of(Change("lb1", component, action)) is BALANCERS
    for step, action in product(COMPONENTS, ("restart", "start", "enable")):
        for component in step.components:
            assert group_of(Change("cp1", component, action)) is (FINISH if action == "enable" else step)


def all_changes(order: Iterable[str] = NODES) -> list[Change]:
    return [
        *(restart(node, part) for node in order for part in ("kube-scheduler", "kube-apiserver", "etcd")),
        *(restart(node, "haproxy", action="reload") for node in LBS),
        *leaf_changes({node: {"apiserver": "lacks a name"} for node in order}),
        Change("cp1", "files", "write", ("/etc/cpkit/cluster.json",)),
        Change("cp1", "etcd", "enable"),
    ]


@cases("order", list(permutations(NODES)))
def test_the_order_of_steps_is_fixed_and_the_leader_is_last(order: tuple[str, ...]) -> None:
    leader = next(name for name, status in HEALTHY.etcd.statuses.items() if status.id == status.leader)
    planned = plan_changes(HEALTHY, all_changes(order))
    names = [LEAVES.name, FILES.name, BALANCERS.name, *(step.name for step in COMPONENTS), FINISH.name]
    assert [group.name for group in planned.rounds] == names
    for step in (LEAVES, *COMPONENTS):
        assert len(planned.of(step)) == 3
        assert planned.of(step)[-1] == leader
    assert planned.of(BALANCERS) == LBS


def test_an_interrupted_change_is_finished_or_undone_first() -> None:
    nodes = dict(HEALTHY.nodes)
    for name in ("cp3", "lb1"):
        host = nodes[name].host
        assert host is not None
        nodes[name] = replace(nodes[name], host=replace(host, kept_change=True))
    snapshot = replace(HEALTHY, nodes=nodes)
    planned = plan_changes(snapshot, [*interrupted_changes(snapshot), *all_changes()])
    assert (planned.rounds[0].name, planned.rounds[0].nodes) == (STOPPED.name, ("cp3",))
    assert planned.of(BALANCERS) == LBS
    assert plan_changes(snapshot, interrupted_changes(snapshot)).drifted
    assert not list(interrupted_changes(HEALTHY))


def test_an_interrupted_change_of_a_worker_is_finished_although_its_files_are_right() -> None:
    snapshot = snapshot_with(lambda raw: host(raw, "wk1").update(kept_change=True))
    assert [group.nodes for group in plan_changes(snapshot, interrupted_changes(snapshot)).rounds] == [("wk1",)]


def test_a_node_that_was_deleted_or_registered_anew_is_repaired() -> None:
    def edit(raw: Raw) -> None:
        for server in NODES:
            nodes = host(raw, server)["kube_nodes"]
            del nodes["cp1"]
            nodes["wk1"]["pod_range"] = "10.244.9.0/24"

    snapshot = snapshot_with(edit)
    planned = plan_changes(snapshot, node_changes(snapshot))
    assert planned.of(REGISTER) == ("cp1", "wk1")
    assert planned.of(FINISH) == ("cp1",), "which labels the control plane's Nodes"
    assert not list(node_changes(HEALTHY))


def test_only_what_differs_is_in_the_plan() -> None:
    planned = plan_changes(HEALTHY, [restart("cp2", "kube-scheduler")])
    assert [(group.nodes, group.actions) for group in planned.rounds] == [(("cp2",), ("restart kube-scheduler",))]
    assert not plan_changes(HEALTHY, ()).drifted
    assert not plan_changes(HEALTHY, ()).rounds


def test_only_chosen_nodes_are_changed_and_the_others_are_named() -> None:
    planned = plan_changes(HEALTHY, all_changes(), only={"cp1"})
    assert {node for group in planned.rounds for node in group.nodes} == {"cp1"}
    assert planned.left == ("cp2", "cp3", "lb1", "lb2")
    assert plan_changes(HEALTHY, [restart("cp2", "etcd")], only={"cp1"}).drifted, (
        "the cluster has drifted though this node has not"
    )


def test_only_workers_is_refused_if_their_changes_need_the_ca():
    guard, kubelet = Change("wk1", "cpkit-pod-guard", "start"), restart("wk1", "kubelet")
    assert [refusal.rule for refusal in plan_changes(HEALTHY, [guard], only={"wk1"}).refusals] == ["only"]
    assert not plan_changes(HEALTHY, [guard], only={"wk1", "cp1"}).refusals
    assert not plan_changes(HEALTHY, [guard]).refusals
    assert not plan_changes(HEALTHY, [kubelet], only={"wk1"}).refusals


def test_a_node_is_pending_until_it_was_visited() -> None:
    change = group_pass(COMPONENTS[-1], ("cp1", "cp2"), HEALTHY)
    assert set(pending_nodes(change, HEALTHY)) == {"cp1", "cp2"}
    assert pending_nodes(change, HEALTHY, {"cp2"}) == ("cp1",)
    assert not pending_nodes(change, HEALTHY, {"cp1", "cp2"})


def test_only_the_etcd_pass_transfers_leadership() -> None:
    assert [group_pass(group, NODES, HEALTHY).stops_etcd for group in COMPONENTS] == [True, False, False]


@cases("fixed", [setting for setting in FIXED_SETTINGS if setting.path.startswith(UNITS)])
def test_a_fixed_flag_can_be_corrected_on_some_nodes_but_not_changed_on_all(
    fixed: Any,
) -> None:
    name = fixed.pattern.partition("--")[2].partition("=")[0]
    component = fixed.path.rpartition("/")[2].removesuffix(".service")
    before, after = (unit_text(**{"a": "1", name: value, "z": "2"}) for value in ("here", "there"))
    changes = [restart(node, component, (fixed.path, before, after)) for node in NODES]
    (refusal,) = refuse_fixed_settings(changes, (NODES, LBS))
    assert "here on the hosts but there in the inventory" in refusal.text
    for some in (changes[:1], changes[:2], changes[1:]):
        assert not list(refuse_fixed_settings(some, (NODES, LBS)))
    other = [restart(node, component, (fixed.path, before, before.replace("=1", "=3"))) for node in NODES]
    assert not list(refuse_fixed_settings(other, (NODES, LBS))), "another flag of the same unit may change"
    missing = [restart(node, component, (fixed.path, "", after)) for node in NODES]
    assert not list(refuse_fixed_settings(missing, (NODES, LBS))), "a missing file is written"


@cases(
    ("path", "before", "after", "says"),
    [
        ("/etc/cpkit/cluster.json", '{"name": "a", "address": "1"}', '{"name": "a", "address": "2"}', "node_address"),
        (
            "/etc/containerd/config.toml",
            '  bin_dir = "/usr/lib/cni"\n  conf_dir = "x"',
            '  bin_dirs = ["/opt/cni/bin", "/opt/cpkit/cni/current"]\n',
            "cluster_pod_network",
        ),
        ("/etc/haproxy/haproxy.cfg", "f\n    bind :6443\n", "f\n    bind :443\n", "cluster_endpoint"),
        (
            "/etc/keepalived/keepalived.conf",
            "virtual_ipaddress {\n        192.0.2.1/32\n    }",
            "virtual_ipaddress {\n        192.0.2.9/32\n    }",
            "cluster_endpoint",
        ),
        ("/etc/keepalived/keepalived.conf", "virtual_router_id 51", "virtual_router_id 52", "virtual_router_id"),
    ],
)
def test_a_setting_that_all_machines_share_cannot_be_changed(path: str, before: str, after: str, says: str) -> None:
    nodes = LBS if "haproxy" in path or "keepalived" in path else NODES
    changes = [restart(node, "x", (path, before, after)) for node in nodes]
    (refusal,) = refuse_fixed_settings(changes, (NODES, LBS))
    assert says in refusal.text
    assert not list(refuse_fixed_settings(changes[1:], (NODES, LBS)))


def test_another_prefix_length_of_the_vip_is_not_another_address() -> None:
    texts = (f"virtual_ipaddress {{\n        192.0.2.1/{prefix}\n    }}" for prefix in (32, 24))
    before, after = texts
    changes = [restart(node, "keepalived", ("/etc/keepalived/keepalived.conf", before, after)) for node in LBS]
    assert not list(refuse_fixed_settings(changes, (NODES, LBS)))


def with_plan(**more: Any) -> Snapshot:
    return replace(HEALTHY, plan=replace(HEALTHY.plan, **more))


def test_a_version_change_is_refused_with_the_upgrade_command_to_use() -> None:
    assert not list(refuse_version_changes(HEALTHY))
    cases: tuple[tuple[dict[str, str], str, int], ...] = (
        ({"kubernetes": "1.99.1"}, "cpkit upgrade rolling", 19),
        ({"etcd": "3.99.1"}, "cpkit upgrade rolling", 3),
        ({"emulates": "1.30"}, "cpkit upgrade finalize", 9),
    )
    for change, hint, count in cases:
        refusals = list(refuse_version_changes(with_plan(**change)))
        assert len(refusals) == count
        assert all(hint in refusal.hint for refusal in refusals)
        assert {refusal.node for refusal in refusals} >= set(NODES)


def test_binaries_that_a_reset_has_left_are_no_version() -> None:
    def reset(raw: Raw) -> None:
        for node in raw["nodes"]:
            for unit in host(raw, node)["units"].values():
                unit["loaded"] = "not-found"

    snapshot = snapshot_with(reset)
    assert not list(refuse_version_changes(replace(snapshot, plan=replace(snapshot.plan, kubernetes="1.99.1"))))


def test_until_an_upgrade_is_finalized_kubelets_may_be_one_version_behind() -> None:
    components = {
        refusal.text.split()[0] for refusal in refuse_version_changes(with_plan(kubernetes="1.99.1", emulates="1.36"))
    }
    assert components == {"kube-apiserver", "kube-controller-manager", "kube-scheduler"}


def test_equal_drift_is_printed_once_and_units_as_flags() -> None:
    texts = [(unit_text(name=node, v="2"), unit_text(name=node, v="4")) for node in NODES]
    planned = plan_changes(
        HEALTHY, [restart(node, "etcd", (ETCD, *text)) for node, text in zip(NODES, texts, strict=True)]
    )
    lines = format_drift(planned)
    assert lines.count("cp1, cp2, cp3: etcd: restart") == 1
    assert [line.strip() for line in lines if "--" in line] == ["-  --v=2", "+  --v=4"]
    assert drift_json(planned)["drift"]


def test_no_drift_is_one_line() -> None:
    assert [line for line in format_drift(plan_changes(HEALTHY, ())) if line] == [
        f"{HEALTHY.plan.cluster}: every node matches the inventory"
    ]


def test_the_end_of_a_run_counts_what_was_changed_whatever_changed_it() -> None:
    changes = [restart("lb1", "haproxy", action="reload"), restart("lb2", "haproxy", action="reload")]
    changes.append(Change("lb2", "host", "change", ("/etc/hosts",)))
    done = ReconfigureResult(plan_changes(HEALTHY, changes), "ansible-playbook", seconds=12)
    assert "lab: 3 changes on 2 nodes, 12.0 s; every node matches" in reconfigure_summary("lab", done, dry_run=False)


def test_an_earlier_issuer_may_be_added_and_the_own_one_not_replaced() -> None:
    def refusals(*issuers: str) -> list[object]:
        after = "".join(unit_text(service_account_issuer=issuer) for issuer in issuers)
        changes = [
            restart(node, "kube-apiserver", (API, unit_text(service_account_issuer="own"), after)) for node in NODES
        ]
        return [*refuse_fixed_settings(changes, [NODES])]

    assert not refusals("own", "earlier")
    assert refusals("other", "own")


def test_an_issuer_that_is_not_trusted_holds_up_only_a_change_of_the_issuers() -> None:
    answers = {"https://a.example": {"problem": "is not trusted", "wrong": True}}
    snapshot = snapshot_with(lambda raw: host(raw, "cp1").update(issuers=answers))
    change = restart("cp1", "kube-apiserver", (AUTHENTICATION, "", "jwt"), action="reload")
    assert group_of(change) in COMPONENTS, "one node at a time, and undone on failure"
    assert [refusal.node for refusal in refuse_issuers(snapshot, [change])] == ["cp1"]
    assert not [*refuse_issuers(snapshot, [restart("cp1", "etcd", (ETCD, "a", "b"))])]

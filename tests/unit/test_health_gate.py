"""When a node may go down, and when it is back."""

from itertools import count

import pytest

from cpkit.errors import Exit, UsageError
from cpkit.health.checks import Finding, exit_code, wait_until_healthy
from cpkit.health.gate import format_tolerance, gate_after, gate_before, stoppable_nodes
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, Raw, captured, certificate, host, snapshot_with, unreachable

HEALTHY = captured("healthy")


def api_not_ready(*names: str) -> Edit:
    """Make the API servers of these nodes not ready."""

    def edit(raw: Raw) -> None:
        for name in names:
            host(raw, name)["probes"]["readyz"] = {"status": 500, "failed": ["etcd"]}

    return edit


@cases("node", ["cp1", "cp2", "cp3", "lb1", "lb2"])
def test_any_node_of_a_healthy_cluster_may_go_down(node: str) -> None:
    assert exit_code(gate_before(HEALTHY, node)) == Exit.OK


@cases("node", ["cp1", "cp2", "cp3", "lb1", "lb2"])
def test_every_node_of_a_healthy_cluster_is_back(node: str) -> None:
    assert exit_code(gate_after(HEALTHY, node)) == Exit.OK


def test_another_unhealthy_node_blocks_the_gate_unless_degraded_is_allowed() -> None:
    unhealthy = snapshot_with(api_not_ready("cp1"))
    assert exit_code(gate_before(unhealthy, "cp2")) == Exit.REFUSED
    assert exit_code(gate_before(unhealthy, "cp2", allow_degraded=True)) == Exit.OK


def test_the_unhealthy_node_itself_may_go_down() -> None:
    assert exit_code(gate_before(captured("api_stopped"), "cp1")) == Exit.OK
    assert exit_code(gate_before(snapshot_with(unreachable("cp3")), "cp3", allow_degraded=True)) == Exit.OK


def test_the_hint_for_a_node_left_down_by_a_killed_run_is_the_same_command() -> None:
    def edit(raw: Raw) -> None:
        host(raw, "cp1")["units"]["kube-apiserver"].update(state="activating", sub="auto-restart")
        host(raw, "cp1")["kept_change"] = True

    floor = next(finding for finding in gate_before(snapshot_with(edit), "cp2") if finding.check == "node.units")
    assert "Run the same command again" in floor.hint


def test_a_node_whose_etcd_is_down_may_be_started_while_quorum_waits_for_it() -> None:
    def edit(raw: Raw) -> None:
        host(raw, "cp1")["units"]["etcd"].update(state="failed", sub="failed")
        raw["etcd"]["statuses"]["cp1"] = {"error": "connection refused"}

    down = snapshot_with(edit, unreachable("cp3"))
    assert exit_code(gate_before(down, "cp1", restart=True)) == Exit.OK
    assert exit_code(gate_before(down, "cp2", restart=True)) == Exit.REFUSED


def test_a_certificate_of_the_users_own_keeps_no_node_from_being_back() -> None:
    def edit(raw: Raw) -> None:
        own = certificate(raw, "cp1", "pki/apiserver.crt")
        raw["nodes"]["cp1"]["certificates"].append({**own, "path": "/etc/kubernetes/pki/public.crt", "signed_by": ""})

    assert exit_code(gate_after(snapshot_with(edit), "cp1")) == Exit.OK


def test_the_quorum_floor_is_never_lowered() -> None:
    for node in ("cp1", "cp2"):
        assert exit_code(gate_before(snapshot_with(unreachable("cp3")), node, allow_degraded=True)) == Exit.REFUSED
    for node in ("cp1", "cp2", "cp3"):
        assert exit_code(gate_before(captured("two_off"), node, allow_degraded=True)) == Exit.REFUSED


def test_the_last_ready_api_server_stays_up() -> None:
    last = snapshot_with(api_not_ready("cp1", "cp3"))
    assert exit_code(gate_before(last, "cp2", allow_degraded=True)) == Exit.REFUSED
    assert exit_code(gate_before(last, "cp1", allow_degraded=True)) == Exit.OK


def test_unreachable_load_balancers_block_the_gate_as_unknown() -> None:
    assert exit_code(gate_before(snapshot_with(unreachable("lb1"), unreachable("lb2")), "cp2")) == Exit.UNKNOWN


def test_a_failed_load_balancer_blocks_no_control_plane_node_while_another_serves() -> None:
    assert exit_code(gate_before(snapshot_with(unreachable("lb2")), "cp2")) == Exit.OK
    assert exit_code(gate_before(captured("haproxy_stopped"), "cp2")) == Exit.OK


def two_nodes(raw: Raw) -> None:
    """Reduce the cluster to two nodes."""
    for names in (raw["plan"]["control_plane"], raw["nodes"], raw["etcd"]["statuses"]):
        del names["cp3"]
    raw["etcd"]["members"] = [row for row in raw["etcd"]["members"] if row["name"] != "cp3"]


def test_of_two_members_either_may_be_restarted_and_neither_may_stay_down() -> None:
    for node in ("cp1", "cp2"):
        assert exit_code(gate_before(snapshot_with(two_nodes), node, restart=True)) == Exit.OK
        assert exit_code(gate_before(snapshot_with(two_nodes), node)) == Exit.REFUSED
    assert exit_code(gate_before(snapshot_with(two_nodes, unreachable("cp1")), "cp2", restart=True)) == Exit.REFUSED
    assert exit_code(gate_before(snapshot_with(unreachable("cp3")), "cp2", restart=True)) == Exit.REFUSED, (
        "cp3 still has a vote"
    )


@pytest.mark.parametrize(
    ("check", "change"),
    [
        ("node.disk", lambda raw: host(raw, "cp2")["disk"].update(free=1)),
        ("etcd.alarms", lambda raw: raw["etcd"]["statuses"]["cp2"].update(alarms=["NOSPACE"])),
    ],
)
def test_what_a_restart_cannot_fix_blocks_before_a_node_is_touched(check: str, change: Edit) -> None:
    snapshot = snapshot_with(change)
    assert check in {finding.check for finding in gate_after(snapshot, "cp2") if finding.blocks}, (
        "so it would be rolled back"
    )
    assert {finding.check for finding in gate_before(snapshot, "cp2") if finding.blocks} == {check}


def test_a_partitioned_node_does_not_keep_a_changed_node_from_being_back() -> None:
    for node in ("cp2", "cp3"):
        assert not [finding for finding in gate_after(captured("partitioned"), node) if finding.blocks]
    assert exit_code(gate_after(captured("partitioned"), "cp1")) == Exit.REFUSED


def test_a_load_balancer_may_go_down_only_while_another_serves() -> None:
    assert exit_code(gate_before(snapshot_with(unreachable("lb2")), "lb1", allow_degraded=True)) == Exit.UNKNOWN
    assert exit_code(gate_before(captured("haproxy_stopped"), "lb2", allow_degraded=True)) == Exit.REFUSED
    assert exit_code(gate_before(captured("haproxy_stopped"), "lb1", allow_degraded=True)) == Exit.OK


@pytest.mark.parametrize(
    ("check", "path", "change"),
    [
        ("certs.keys", "apiserver.crt", {"key": "mismatch"}),
        ("certs.chain", "etcd/peer.crt", {"signed_by": ""}),
        ("certs.names", "etcd/server.crt", {"sans": ["localhost"]}),
        ("certs.valid", "scheduler.crt", {"not_after": 1.0}),
        ("certs.authorities", "pki/ca.crt", {"fingerprint": "of another"}),
    ],
)
def test_a_node_that_could_not_restart_stays_up_unless_the_change_fixes_it(check: str, path: str, change: Raw) -> None:
    def edit(raw: Raw) -> None:
        certificate(raw, "cp2", path).update(change)

    findings = gate_before(snapshot_with(edit), "cp2")
    assert exit_code(findings) == Exit.REFUSED
    assert {finding.check for finding in findings if finding.blocks} == {check}
    assert exit_code(gate_before(snapshot_with(edit), "cp2", allow_degraded=True)) == Exit.REFUSED
    assert exit_code(gate_before(snapshot_with(edit), "cp2", ignore=[check])) == Exit.OK
    assert exit_code(gate_before(snapshot_with(edit), "cp1")) == Exit.OK, "only cp2 is affected"


def test_a_certificate_that_expires_soon_does_not_block_a_restart() -> None:
    def edit(raw: Raw) -> None:
        certificate(raw, "cp2", "apiserver.crt").update(not_after=raw["taken"] + 3600.0)

    assert exit_code(gate_before(snapshot_with(edit), "cp2")) == Exit.OK


def test_a_node_is_not_back_until_it_serves_the_certificates_on_its_disk() -> None:
    def edit(raw: Raw) -> None:
        certificate(raw, "cp2", "etcd/server.crt").update(fingerprint="new")

    assert exit_code(gate_after(snapshot_with(edit), "cp2")) == Exit.REFUSED
    assert exit_code(gate_after(snapshot_with(edit), "cp2", ignore=["certs.served"])) == Exit.OK


def test_a_skipped_check_must_exist() -> None:
    with pytest.raises(UsageError, match=r"certs\.nothing"):
        gate_before(HEALTHY, "cp1", ignore=["certs.nothing"])


def test_the_only_member_and_the_only_balancer_may_go_down() -> None:
    def shrink(raw: Raw) -> None:
        raw["plan"].update(control_plane={"cp1": "10.203.0.11"}, load_balancers={"lb1": "10.203.0.21"}, workers={})
        raw["etcd"]["members"] = [row for row in raw["etcd"]["members"] if row["name"] == "cp1"]
        raw["etcd"]["statuses"] = {"cp1": raw["etcd"]["statuses"]["cp1"]}
        raw["nodes"] = {name: raw["nodes"][name] for name in ("cp1", "lb1")}

    alone = snapshot_with(shrink)
    for node in ("cp1", "lb1"):
        floor = gate_before(alone, node, allow_degraded=True)
        assert exit_code(floor) == Exit.OK
        assert "the only" in floor[0].text


@pytest.mark.parametrize(("name", "node"), [("api_stopped", "cp1"), ("etcd_frozen", "cp1"), ("haproxy_stopped", "lb1")])
def test_an_unhealthy_node_is_not_back(name: str, node: str) -> None:
    assert exit_code(gate_after(captured(name), node)) == Exit.REFUSED


def test_another_unhealthy_node_does_not_keep_a_node_from_being_back() -> None:
    assert exit_code(gate_after(captured("api_stopped"), "cp2")) == Exit.OK


def test_a_member_that_is_behind_is_not_back() -> None:
    behind = snapshot_with(lambda raw: raw["etcd"]["statuses"]["cp2"].update(applied=1))
    assert exit_code(gate_after(behind, "cp2")) == Exit.REFUSED


def test_a_node_outside_the_inventory_is_a_usage_error() -> None:
    for question in (gate_before, gate_after):
        with pytest.raises(UsageError, match="cp9"):
            question(HEALTHY, "cp9")


def test_the_summary_names_only_nodes_that_may_go_down() -> None:
    assert format_tolerance(HEALTHY).endswith(f"; safe to take down: {stoppable_nodes(HEALTHY)[0]}")
    assert stoppable_nodes(captured("api_stopped")) == ("cp1",)
    assert format_tolerance(snapshot_with(api_not_ready("cp1", "cp2"))).endswith("none is safe to take down")


def finding(level: str) -> tuple[Finding, ...]:
    return (Finding("x", "", level, "text", "hint"),)  # type: ignore[arg-type]


def readings(levels: str, *, deadline: float) -> tuple[int, str]:
    """Return how many readings were taken, and the level of the last; the last letter repeats."""
    names = {"o": "ok", "f": "fail", "u": "unknown", "w": "warn"}
    taken = count()
    seen, findings = wait_until_healthy(
        lambda: levels[min(next(taken), len(levels) - 1)],
        lambda letter: finding(names[letter]),
        deadline=deadline,
        pause=0.0,
    )
    assert findings == finding(names[seen])
    return next(taken), findings[0].level


def test_waiting_ends_at_the_first_good_reading() -> None:
    assert readings("ffuo", deadline=60) == (4, "ok")
    assert readings("w", deadline=60) == (1, "warn")


def test_without_a_deadline_health_is_read_once() -> None:
    assert readings("fo", deadline=0) == (1, "fail")


def test_what_is_waited_for_is_shown() -> None:
    shown: list[str] = []
    left = iter([finding("fail"), finding("ok")])
    wait_until_healthy(lambda: next(left), lambda seen: seen, deadline=60, show=shown.append, pause=0.0)
    assert shown == ["waiting: cluster: text"]


def test_waiting_ends_at_the_deadline() -> None:
    taken, level = readings("f", deadline=0.05)
    assert taken > 1
    assert level == "fail"

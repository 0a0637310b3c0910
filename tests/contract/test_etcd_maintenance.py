"""Maintenance of real etcd members: leadership, compaction, defragmentation, and recovery from NOSPACE."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cpkit.change.members import MemberAccess
from cpkit.errors import Refused, Unreachable, UsageError
from cpkit.etcd.client import Alarm, EtcdError, EtcdRefused, MemberClient
from cpkit.health.checks import judge
from cpkit.health.etcd import MIB
from cpkit.health.quorum import leader, membership
from cpkit.operations import etcd_maintenance
from cpkit.operations.etcd_maintenance import recover_space
from cpkit.operations.upgrade.etcd_downgrade import cancel_etcd_downgrade, enable_etcd_downgrade
from cpkit.snapshot.collect import etcd_facts
from cpkit.snapshot.etcd import Answer, CommonRevision, ask_member
from cpkit.snapshot.model import Snapshot
from cpkit.versions import Version
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum
from tests.unit.health_snapshots import captured

HOSTS = {"cp1": "127.0.0.1", "cp2": "127.0.0.2", "cp3": "127.0.0.3"}
QUOTA = 24 * MIB


class RecordedView:
    """Records what an operation prints."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def begin(self, step: str) -> None:
        self.lines.append(step)

    def end(self, step: str, outcome: str, seconds: float) -> None:
        """Ignore it."""

    def status(self, text: str) -> None:
        """Ignore it."""

    def say(self, text: str) -> None:
        self.lines.append(text)

    def event(self, event: Any) -> None:
        """Ignore it."""

    def step(self, name: str, **_: object) -> AbstractContextManager[None]:
        self.begin(name)
        return nullcontext()


@dataclass
class EtcdCluster:
    """Three members, and a snapshot whose other facts are those of a healthy cluster."""

    members: dict[str, EtcdMember]
    calls: list[tuple[str, str]] = field(default_factory=list)  # (node, method)

    def snapshot(self) -> Snapshot:
        common = CommonRevision(HOSTS, 1.0)

        def answer(name: str) -> Answer:
            with self.members[name].client() as client:
                return ask_member(client, common)

        with ThreadPoolExecutor(3) as pool:
            answers = dict(zip(HOSTS, pool.map(answer, HOSTS), strict=True))
        healthy = captured("healthy")
        return replace(healthy, etcd=etcd_facts(answers), plan=replace(healthy.plan, control_plane=HOSTS, quota=QUOTA))

    @contextmanager
    def open(self, name: str) -> Iterator[MemberClient]:
        with self.members[name].client(timeout=10) as client:
            for method in ("move_leader", "compact", "disarm"):
                setattr(client, method, self._recorded(name, getattr(client, method)))
            yield client

    def _recorded(self, name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def recorded(*arguments: Any, **options: Any) -> Any:
            self.calls.append((name, call.__name__))
            return call(*arguments, **options)

        return recorded

    def defragment(self, name: str, timeout: float, _drain: bool) -> None:
        self.calls.append((name, "defragment"))
        with self.members[name].client() as client:
            client.defragment(timeout=timeout)

    @property
    def access(self) -> MemberAccess:
        # No API server uses these members, so none has to stop.
        return MemberAccess(self.snapshot, self.open, defragment=self.defragment)

    def put(self, key: str, value: bytes) -> None:
        with self.members["cp1"].client(timeout=10) as client:
            client.etcd3.put(key, value)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[EtcdCluster]:
    with local_etcd(etcd_binary(), tmp_path) as local:
        local.flags["quota-backend-bytes"] = str(QUOTA)
        for name, host in HOSTS.items():
            local.add_peer(name, host)
        started = {name: local.start(name) for name in HOSTS}
        for member in started.values():
            wait_for_quorum(member)
        yield EtcdCluster(started)


def test_a_member_that_formed_its_own_cluster_is_reported_and_the_others_are_not(tmp_path: Path) -> None:
    with local_etcd(etcd_binary(), tmp_path) as local:
        for name, host in HOSTS.items():
            local.add_peer(name, host)
        started = {name: local.start(name) for name in ("cp1", "cp2")}
        local.peers = {"cp3": local.peers["cp3"]}  # all that etcd knows when its data is gone and no flag names others
        started["cp3"] = local.start("cp3")
        for member in started.values():
            wait_for_quorum(member)
        snapshot = EtcdCluster(started).snapshot()
    failed = [finding for finding in judge(snapshot, ["etcd.members", "etcd.quorum"]) if finding.level == "fail"]
    assert [finding.node for finding in failed] == ["cp3"], failed
    assert "cpkit node replace cp3" in failed[0].hint
    assert membership(snapshot).words().startswith("3 voters, 2 healthy")


def churn(cluster: EtcdCluster, times: int, size: int = 512 * 1024) -> None:
    """Write one key again and again, so that old revisions fill the database."""
    with cluster.members["cp1"].client(timeout=10) as client:
        for number in range(times):
            client.etcd3.put("churn", Random(number).randbytes(size))


def confirm(plan: str) -> None:
    """Agree to everything."""


def decline(plan: str) -> None:
    raise Refused("not confirmed")


def fill(cluster: EtcdCluster) -> None:
    """Write keys until etcd refuses more, twice: the second time there are hardly any free pages."""
    with cluster.members["cp1"].client(timeout=10) as client:

        def write(prefix: str, size: int) -> None:
            for number in range(1000):
                client.etcd3.put(f"{prefix}/{number}", Random(number).randbytes(size))

        with pytest.raises(Exception, match="database space exceeded"):
            write("big", 100 * 1024)
        for member in cluster.members.values():
            with member.client(timeout=10) as member_client:
                member_client.etcd3.defragment()
        for alarm in client.alarms():
            client.disarm(alarm)
        write("big/1", 20 * 1024)


def test_a_downgrade_is_stored_by_every_member_and_can_be_cancelled(cluster: EtcdCluster) -> None:
    def states() -> set[tuple[str, str]]:
        return {(status.storage_version, status.downgrade) for status in cluster.snapshot().etcd.statuses.values()}

    def wait_for_state(state: tuple[str, str]) -> None:
        deadline = time.monotonic() + 30
        while states() != {state}:
            assert time.monotonic() < deadline, states()
            time.sleep(0.2)

    wait_for_state(("3.6.0", ""))
    with pytest.raises(Refused, match=r"etcd cannot be downgraded to 3\.4"):
        enable_etcd_downgrade(cluster.access, Version(3, 4, 0))
    for _ in range(2):  # a resumed run enables it again
        enable_etcd_downgrade(cluster.access, Version(3, 5, 26))
        assert states() == {("3.5.0", "3.5.0")}
    with pytest.raises(Refused, match=r"an etcd downgrade to 3\.5 is already enabled"):
        enable_etcd_downgrade(cluster.access, Version(3, 4, 0))
    cancel_etcd_downgrade(cluster.access)
    wait_for_state(("3.6.0", ""))


def test_leadership_moves_to_the_chosen_member(cluster: EtcdCluster) -> None:
    before = leader(cluster.snapshot())
    to = next(name for name in HOSTS if name != before)
    moved = etcd_maintenance.move_leader(cluster.access, to)
    assert (moved.before, moved.after) == (before, to)
    assert leader(cluster.snapshot()) == to
    assert etcd_maintenance.move_leader(cluster.access, to).seconds == 0.0
    assert cluster.calls == [(before, "move_leader")]
    with pytest.raises(UsageError):
        etcd_maintenance.move_leader(cluster.access, "cp9")
    follower = next(name for name in HOSTS if name != to)
    with cluster.members[follower].paused(), pytest.raises(Unreachable, match=f"{follower}: etcd is not responding"):
        etcd_maintenance.move_leader(cluster.access, follower)
    assert leader(cluster.snapshot()) == to


def test_a_compaction_has_finished_on_every_member_when_it_returns(cluster: EtcdCluster) -> None:
    churn(cluster, 12)
    at = cluster.snapshot().etcd.statuses["cp1"].revision
    done = etcd_maintenance.compact_history(cluster.access, keep=2)
    assert (done.revision, done.members) == (at - 2, tuple(HOSTS))
    for name in HOSTS:
        with cluster.open(name) as client:
            assert client.hash_kv(at).compact_revision == at - 2
            client.etcd3.defragment()
            assert client.status().db_size < 4 * MIB  # of 12 values of half a MiB three are left
    assert etcd_maintenance.compact_history(cluster.access, keep=2).revision == 0
    with pytest.raises(UsageError, match="does not exist yet"):
        etcd_maintenance.compact_history(cluster.access, revision=at + 1)


def test_without_quorum_nothing_is_compacted_and_alarms_are_still_listed(cluster: EtcdCluster) -> None:
    with cluster.open("cp1") as client:
        client.etcd3.create_alarm(int(client.status().id, 16))
    with cluster.members["cp2"].paused(), cluster.members["cp3"].paused():
        with pytest.raises(Refused, match="no quorum"):
            etcd_maintenance.compact_history(cluster.access, keep=0)
        alarms = etcd_maintenance.read_alarms(cluster.access, cluster.snapshot())
        assert [(alarm.node, alarm.kind) for alarm in alarms] == [("cp1", "NOSPACE")]


def test_an_alarm_is_disarmed_when_its_cause_is_gone(cluster: EtcdCluster) -> None:
    with cluster.open("cp2") as client:
        client.etcd3.create_alarm(int(client.status().id, 16))
    assert [alarm.node for alarm in etcd_maintenance.disarm_alarms(cluster.access)] == ["cp2"]
    assert etcd_maintenance.read_alarms(cluster.access, cluster.snapshot()) == ()


def test_members_are_defragmented_one_by_one_with_the_leader_last(cluster: EtcdCluster) -> None:
    churn(cluster, 20)
    etcd_maintenance.compact_history(cluster.access, keep=0)
    cluster.calls.clear()
    old_leader = leader(cluster.snapshot())
    options = etcd_maintenance.DefragOptions(force=True)
    planned = etcd_maintenance.plan_defragmentation(cluster.snapshot(), options)
    deadline = time.monotonic() + 20
    # A member reports freed pages only after another commit.
    while any(candidate.in_use > candidate.size / 2 for candidate in planned.candidates):
        cluster.put("since", b"")
        assert time.monotonic() < deadline, planned.words()
        planned = etcd_maintenance.plan_defragmentation(cluster.snapshot(), options)
    assert planned.wanted == (*sorted(set(HOSTS) - {old_leader}), old_leader)
    assert planned.findings == ()

    blocked: list[int] = []
    finished = threading.Event()

    def watch() -> None:
        """Count the members that are blocked at once: one that is defragmented answers no serializable read."""
        clients = [member.client(timeout=1.0) for member in cluster.members.values()]
        while not finished.is_set():
            blocked.append(sum(_is_blocked(client) for client in clients))
        for client in clients:
            client.close()

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        done = etcd_maintenance.defragment_members(cluster.access, planned, options, RecordedView())
    finally:
        finished.set()
        thread.join()
    assert [defragmented.node for defragmented in done] == list(planned.wanted)
    assert all(defragmented.after < defragmented.before / 2 for defragmented in done)
    assert max(blocked) <= 1
    assert [call for call in cluster.calls if call[1] != "defragment"] == [(old_leader, "move_leader")]
    assert cluster.calls[-2:] == [(old_leader, "move_leader"), (old_leader, "defragment")]
    again = etcd_maintenance.plan_defragmentation(cluster.snapshot(), etcd_maintenance.DefragOptions())
    assert again.wanted == ()
    assert "Nothing to do" in again.words()


def _is_blocked(client: MemberClient) -> bool:
    try:
        client.keys(b"churn", b"churn\0", revision=0, limit=1)
    except EtcdError:
        return True
    return False


def test_a_frozen_member_blocks_defragmentation_of_the_others(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_maintenance, "GATE_TIMEOUT", 1.0)
    options = etcd_maintenance.DefragOptions(force=True)
    planned = etcd_maintenance.plan_defragmentation(cluster.snapshot(), options)
    frozen = planned.wanted[1]
    with cluster.members[frozen].paused():
        with pytest.raises(Refused, match=f"{planned.wanted[0]} cannot be defragmented now: gate.floor: .*1 of 3"):
            etcd_maintenance.defragment_members(cluster.access, planned, options, RecordedView())
        assert etcd_maintenance.plan_defragmentation(cluster.snapshot(), options).obstacles
    assert cluster.calls == []


def test_a_database_at_its_quota_accepts_writes_after_recovery(cluster: EtcdCluster) -> None:
    churn(cluster, 4)
    with pytest.raises(Exception, match="database space exceeded"):
        churn(cluster, 100)
    deadline = time.monotonic() + 10
    while not any(status.alarms for status in cluster.snapshot().etcd.statuses.values()):
        assert time.monotonic() < deadline
    with cluster.open("cp1") as client, pytest.raises(EtcdRefused, match="database space exceeded"):
        client.prove_write(b"cpkit/test")
    with pytest.raises(Refused, match="still close to its quota"):
        etcd_maintenance.disarm_alarms(cluster.access)
    cluster.calls.clear()
    view = RecordedView()
    planned = recover_space(cluster.access, view, view.step, confirm=confirm, dry_run=True)
    assert (planned.written, cluster.calls) == (0, [])
    with pytest.raises(Refused, match="not confirmed"):
        recover_space(cluster.access, view, view.step, confirm=decline)
    assert cluster.calls == []
    recovery = recover_space(cluster.access, view, view.step, confirm=confirm)
    assert {alarm.kind for alarm in recovery.raised} == {"NOSPACE"}
    assert [defragmented.node for defragmented in recovery.done][-1] == next(
        name for name, call in cluster.calls if call == "move_leader"
    )
    assert recovery.written > recovery.compacted
    with cluster.open("cp1") as client:
        assert client.alarms() == ()
        assert client.rows(b"cpkit/", b"cpkit0", revision=0, limit=1) == ()
    cluster.put("after", b"x" * 1000)
    again = recover_space(cluster.access, view, view.step, confirm=confirm)
    assert (again.raised, again.done) == ((), ())
    assert again.written > recovery.written


def test_the_alarm_stays_if_the_keys_themselves_fill_the_quota(cluster: EtcdCluster) -> None:
    with pytest.raises(Exception, match="database space exceeded"):
        fill(cluster)
    view = RecordedView()
    with pytest.raises(Refused, match="of the 24 MiB quota, so the alarm would soon be raised again"):
        recover_space(cluster.access, view, view.step, confirm=confirm)
    with cluster.open("cp1") as client:
        assert client.alarms()
        client.etcd3.delete_prefix("big/1")
    assert recover_space(cluster.access, view, view.step, confirm=confirm).written


def test_a_corruption_alarm_stops_the_recovery(cluster: EtcdCluster) -> None:
    with cluster.open("cp1") as client:
        rpc = client._rpc
        own = client.status().id
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=int(own, 16), alarm=rpc.CORRUPT)
        client.etcd3.maintenancestub.Alarm(request, 5)
    view = RecordedView()
    with pytest.raises(Refused, match="cp1 raised a CORRUPT alarm"):
        recover_space(cluster.access, view, view.step, confirm=confirm)
    assert cluster.calls == []
    assert Alarm(own, "CORRUPT").kind in {
        alarm.kind for alarm in etcd_maintenance.read_alarms(cluster.access, cluster.snapshot())
    }


def test_a_test_write_leaves_no_key_or_lease(cluster: EtcdCluster) -> None:
    with cluster.open("cp1") as client:
        before = client.probe()
        written = client.prove_write(b"cpkit/test")
        assert written == before + 1
        assert client.rows(b"cpkit/", b"cpkit0", revision=0, limit=1) == ()
        leases = client.etcd3.leasestub.LeaseLeases(client._rpc.LeaseLeasesRequest(), 5).leases
        assert list(leases) == []

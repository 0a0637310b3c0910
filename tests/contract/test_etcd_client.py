"""MemberClient against real etcd members with mTLS."""

import hashlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import pytest

from cpkit.etcd.client import (
    EtcdError,
    EtcdRefused,
    EtcdTimeout,
    EtcdUnavailable,
    MemberClient,
    MemberRow,
    MemberStatus,
)
from cpkit.snapshot.etcd import CommonRevision, ask_member
from cpkit.ssh import connect
from tests.contract.etcd_members import (
    UNNAMED_HOST,
    Authority,
    EtcdMember,
    LocalEtcd,
    etcd_binary,
    local_etcd,
    wait_for_quorum,
)
from tests.contract.processes import free_port
from tests.contract.sshd import sshd

T = TypeVar("T")
NAMES = ("cp1", "cp2", "cp3")


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalEtcd]:
    with local_etcd(etcd_binary(), tmp_path_factory.mktemp("etcd")) as local:
        yield local


@pytest.fixture(scope="module")
def members(local: LocalEtcd) -> tuple[EtcdMember, ...]:
    for name in NAMES:
        local.add_peer(name)
    started = tuple(local.start(name) for name in NAMES)
    for member in started:
        wait_for_quorum(member)
    return started


@pytest.fixture(scope="module")
def clients(members: tuple[EtcdMember, ...]) -> Iterator[dict[str, MemberClient]]:
    """A client of each member, by member ID."""
    opened = [member.client(timeout=20) for member in members]
    yield {client.status().id: client for client in opened}
    for client in opened:
        client.close()


@pytest.fixture
def any_client(clients: dict[str, MemberClient]) -> MemberClient:
    return next(iter(clients.values()))


def eventually(attempt: Callable[[], T], *, seconds: float = 60.0) -> T:
    """Retry until there is no error."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except EtcdError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def test_members_agree_on_leader_and_cluster(clients: dict[str, MemberClient]) -> None:
    statuses = [client.status() for client in clients.values()]
    assert len({status.cluster for status in statuses}) == 1
    assert {status.leader for status in statuses} < set(clients)
    assert [status.leader == status.id for status in statuses].count(True) == 1
    assert not any(status.learner or status.alarms for status in statuses)


def test_status_has_every_field_of_a_current_etcd(any_client: MemberClient) -> None:
    def final_status() -> MemberStatus:
        # A new cluster's storage version is 3.5 until its leader knows the versions of all members.
        status = any_client.status()
        if status.storage_version != ".".join([*status.version.split(".")[:2], "0"]):
            raise EtcdError(f"its storage is still {status.storage_version}")
        return status

    status = eventually(final_status)
    assert isinstance(status, MemberStatus)
    assert status.terms[0] >= 2
    assert status.index >= status.applied > 0
    assert status.db_size >= status.db_in_use > 0
    assert status.quota == 2 << 30


@pytest.mark.parametrize("linearizable", [True, False])
def test_members_are_listed(any_client: MemberClient, clients: dict[str, MemberClient], linearizable: bool) -> None:
    rows = any_client.members(linearizable=linearizable)
    assert {row.id for row in rows} == set(clients)
    assert sorted(row.name for row in rows) == list(NAMES)
    assert all(row.peer_urls and not row.learner for row in rows)


def test_keys_and_hashes_are_the_same_on_every_member(
    any_client: MemberClient, clients: dict[str, MemberClient]
) -> None:
    assert any_client.rows(b"absent", b"absent\0", revision=0, limit=1) == ()
    any_client.etcd3.put("colour", "blue")
    revision = any_client.probe()
    for client in clients.values():
        (stored,) = client.rows(b"colour", b"colour\0", revision=0, limit=1)
        assert stored.value == b"blue"
        assert client.rows(b"colour", b"colour\0", revision=revision, limit=1) == (stored,)
        assert client.rows(b"colour", b"colour\0", revision=revision - 1, limit=1) == ()
    hashes = [client.hash_kv(revision) for client in clients.values()]
    assert len({(row.revision, row.hash, row.compact_revision) for row in hashes}) == 1
    assert hashes[0].revision == revision


def test_compaction_removes_older_revisions(any_client: MemberClient) -> None:
    any_client.etcd3.put("count", "1")
    any_client.etcd3.put("count", "2")
    revision = any_client.probe()
    any_client.compact(revision)
    any_client.etcd3.put("count", "3")
    assert any_client.hash_kv().compact_revision == revision
    with pytest.raises(EtcdRefused, match="compacted"):
        any_client.hash_kv(revision - 1)


def test_snapshot_is_a_database_with_its_own_checksum(any_client: MemberClient) -> None:
    for number in range(40):
        any_client.etcd3.put(f"filler/{number}", "x" * 20_000)
    data = b"".join(any_client.snapshot(timeout=10))
    assert len(data) > 800_000
    assert data[-32:] == hashlib.sha256(data[:-32]).digest()


def test_alarm_is_listed_until_it_is_disarmed(any_client: MemberClient) -> None:
    assert any_client.alarms() == ()
    any_client.etcd3.create_alarm(int(any_client.status().id, 16))
    assert [(alarm.member, alarm.kind) for alarm in any_client.alarms()] == [(any_client.status().id, "NOSPACE")]
    any_client.etcd3.disarm_alarm(int(any_client.status().id, 16))
    assert any_client.alarms() == ()


def test_only_the_leader_hands_over_leadership(clients: dict[str, MemberClient]) -> None:
    leader = next(iter(clients.values())).status().leader
    target = next(member for member in clients if member != leader)
    with pytest.raises(EtcdRefused, match="not leader"):
        clients[target].move_leader(target)
    clients[leader].move_leader(target)
    assert clients[target].status().leader == target


def test_requests_to_a_frozen_member_end_at_their_timeout(
    members: tuple[EtcdMember, ...], clients: dict[str, MemberClient]
) -> None:
    frozen = members[2]
    with frozen.paused(), frozen.client(timeout=0.5) as new:
        known = next(client for client in clients.values() if client.node == frozen.name)
        calls: tuple[Callable[[], object], ...] = (
            new.status,
            lambda: known.probe(timeout=0.5),
            lambda: list(known.snapshot(timeout=0.5)),
        )
        for read in calls:
            start = time.monotonic()
            with pytest.raises(EtcdTimeout, match=r"cp3: etcd did not respond within 0\.5 s"):
                read()
            assert 0.4 < time.monotonic() - start < 10
    assert eventually(known.probe) > 0


def test_a_hash_that_takes_too_long_hides_nothing_else(
    any_client: MemberClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a slow machine with a database that is large, but not too large to be asked."""
    call = any_client._call

    def impatient(method: object, request: object, timeout: float | None = None) -> object:
        return call(method, request, -1.0 if "HashKV" in type(request).__name__ else timeout)  # type: ignore[arg-type]

    monkeypatch.setattr(any_client, "_call", impatient)
    status = ask_member(any_client, CommonRevision([any_client.node], 1.0)).status
    assert (status.error, status.hash, status.hash_late) == ("", None, True)


def test_without_quorum_status_answers_and_linearizable_reads_time_out(
    members: tuple[EtcdMember, ...], clients: dict[str, MemberClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    survivor = next(client for client in clients.values() if client.node == "cp1")
    with members[1].paused(), members[2].paused():
        with pytest.raises((EtcdTimeout, EtcdUnavailable)):
            survivor.probe(timeout=0.5)
        assert survivor.status().id
        assert len(survivor.members(linearizable=False)) == 3
        assert survivor.hash_kv().hash
        assert survivor.keys(b"colour", b"colour\0", revision=0, limit=1)
        monkeypatch.setattr(survivor, "timeout", 0.5)
        with pytest.raises((EtcdTimeout, EtcdUnavailable)):
            survivor.alarms()
    monkeypatch.undo()
    eventually(survivor.probe)


def read_status(client: MemberClient) -> object:
    return client.status()


def read_snapshot(client: MemberClient) -> object:
    """Use a stream, as a snapshot does."""
    return b"".join(client.snapshot(timeout=5))


@pytest.mark.parametrize("read", [read_status, read_snapshot])
def test_tls_errors_say_which_side_is_wrong(
    members: tuple[EtcdMember, ...], read: Callable[[MemberClient], object]
) -> None:
    member = members[0]
    other_ca, ca = Authority("other-ca"), member.authority.ca()
    cert, key = member.authority.leaf("client")
    foreign_cert, foreign_key = other_ca.leaf("client")

    def error_text(port: int, ca: bytes, cert: bytes, key: bytes, host: str = "127.0.0.1") -> str:
        with (
            MemberClient(host, port, ca=ca, cert=cert, key=key, timeout=20, node="cp1") as client,
            pytest.raises(EtcdUnavailable) as caught,
        ):
            read(client)
        return f"{caught.value} {caught.value.hint}"

    assert "etcd did not accept the client certificate" in error_text(member.port, ca, foreign_cert, foreign_key)
    assert "not signed by the expected CA" in error_text(member.port, other_ca.ca(), cert, key)
    assert "not valid for the expected name" in error_text(member.port, ca, cert, key, host=UNNAMED_HOST)
    assert "or key is invalid" in error_text(member.port, ca, cert, foreign_key)
    assert "refused the connection" in error_text(free_port(), ca, cert, key)
    with member.client() as client:
        assert read(client)


def test_a_closed_client_cannot_be_used(members: tuple[EtcdMember, ...]) -> None:
    client = members[0].client()
    client.status()
    client.close()
    with pytest.raises(EtcdUnavailable, match="closed"):
        client.status()


def test_a_connected_client_left_open_prints_nothing_at_exit(local: LocalEtcd, members: tuple[EtcdMember, ...]) -> None:
    home = local.root / "cp1"
    code = (
        "import sys; from pathlib import Path; from cpkit.etcd.client import MemberClient\n"
        "home, port = Path(sys.argv[1]), int(sys.argv[2])\n"
        "ca, cert, key = ((home / name).read_bytes() for name in ('ca.crt', 'tls.crt', 'tls.key'))\n"
        "client = MemberClient('127.0.0.1', port, ca=ca, cert=cert, key=key, timeout=2)\n"
        "chunks = iter(client.snapshot(timeout=5)); next(chunks); print(client.status().version)"
    )
    argv = [sys.executable, "-c", code, str(home), str(members[0].port)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode == 0
    assert done.stderr == ""


def test_a_member_is_reached_through_a_tunnel(members: tuple[EtcdMember, ...], tmp_path: Path) -> None:
    member = members[0]
    with sshd(tmp_path) as server, connect(server.node()) as connection:
        with connection.tunnel(member.port) as (_, port), replace(member, port=port).client() as client:
            assert len(client.members()) == 3
            assert len(b"".join(client.snapshot(timeout=10))) > 20_000
        with (
            connection.tunnel(free_port()) as (_, port),
            replace(member, port=port).client() as client,
            pytest.raises(EtcdUnavailable, match="cp1: etcd closed the connection"),
        ):
            client.status()


def test_learner_is_added_promoted_and_removed(
    local: LocalEtcd, any_client: MemberClient, members: tuple[EtcdMember, ...]
) -> None:
    peer_url = local.add_peer("cp4")
    # etcd refuses to change members for 5 s after one of them was away.
    learner: MemberRow = eventually(lambda: any_client.add_learner(peer_url))
    assert (learner.learner, learner.name, learner.peer_urls) == (True, "", (peer_url,))
    with pytest.raises(EtcdRefused, match="in sync with leader"):
        any_client.promote(learner.id)

    started = local.start("cp4", state="existing")
    with started.client() as client:  # the same client sees it come up
        assert eventually(client.status).learner
        voters = eventually(lambda: any_client.promote(learner.id))
        assert len(voters) == 4
        assert not any(row.learner for row in voters)
        assert eventually(client.probe) > 0

    assert len(eventually(lambda: any_client.remove(learner.id))) == 3
    with pytest.raises(EtcdRefused, match="member not found"):
        any_client.remove(learner.id)

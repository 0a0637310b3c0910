"""Change the list of etcd's members."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import TYPE_CHECKING, TypeVar

from cpkit.change.members import MemberAccess
from cpkit.errors import CpkitError, Refused
from cpkit.etcd.client import EtcdRefused, EtcdTimeout, EtcdUnavailable, MemberRow
from cpkit.inventory.cluster import Node
from cpkit.runs.run import Meter
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import connect
from cpkit.waiting import scaled

if TYPE_CHECKING:
    from cpkit.etcd.client import MemberClient

T = TypeVar("T")
MEMBER_TIMEOUT = 60.0  # for 5 s after any change, etcd may refuse another one
CATCH_UP_TIMEOUT = 300.0  # for a learner to receive the leader's log
POLL_INTERVAL = 0.3


class EtcdMembership:
    """Change the member list through members that serve."""

    def __init__(self, members: MemberAccess, snapshot: Snapshot, besides: Collection[str] = ()) -> None:
        self._members = members
        self._names = [
            name
            for name, status in snapshot.etcd.statuses.items()
            if name not in besides and not status.error and not status.linearizable and not status.learner
        ]

    def add_learner(self, url: str) -> tuple[MemberRow, ...]:
        """Have a member at this URL, and return the member list."""

        def attempt(client: "MemberClient") -> tuple[MemberRow, ...]:
            listed = client.members()
            if any(url in member.peer_urls for member in listed):
                return listed
            if learners := [member.name or member.id for member in listed if member.learner]:
                raise Refused(f"{learners[0]} is already a learner, and etcd allows one at a time", hint="Try later.")
            client.add_learner(url)
            return client.members()

        return self._retry(attempt, MEMBER_TIMEOUT)

    def promote(self, url: str) -> None:
        """Promote the member at this URL once it has caught up."""

        def attempt(client: "MemberClient") -> None:
            found = next((member for member in client.members() if url in member.peer_urls), None)
            if found is None:
                raise Refused(f"the member at {url} was removed meanwhile", hint="Run the same command again.")
            if found.learner:
                try:
                    client.promote(found.id)
                except EtcdRefused as error:
                    if "sync with leader" not in error.message:
                        raise
                    raise EtcdUnavailable(error.message, node=error.node) from error

        self._retry(attempt, CATCH_UP_TIMEOUT)

    def remove(self, member: str) -> None:
        def attempt(client: "MemberClient") -> None:
            if any(each.id == member for each in client.members()):
                client.remove(member)

        self._retry(attempt, MEMBER_TIMEOUT)

    def _retry(self, attempt: "Callable[[MemberClient], T]", timeout: float) -> T:
        """Ask one member after the other, as long as etcd only says that it cannot yet."""
        deadline = time.monotonic() + scaled(timeout)
        while self._names:
            for name in self._names:
                try:
                    with self._members.open(name) as client:
                        return attempt(client)
                except (EtcdUnavailable, EtcdTimeout) as error:
                    if time.monotonic() > deadline:
                        error.hint = "See: cpkit health. Then run the same command again."
                        raise
                    time.sleep(POLL_INTERVAL)
        raise CpkitError("no member of etcd serves", hint="See: cpkit health")


SIZE_INTERVAL, SIZE_TIMEOUT = 2.0, 10.0


@contextmanager
def show_copy(node: Node, data_dir: str, meter: Meter) -> Iterator[None]:
    """Show how much data a member has received, which takes hours where there is much and the network is slow."""
    over = Event()

    def watch() -> None:
        with suppress(CpkitError), connect(node) as connection:
            while not over.wait(SIZE_INTERVAL):
                argv = ["du", "--summarize", "--bytes", f"{data_dir}/member/snap"]
                done = connection.run(argv, sudo=True, timeout=SIZE_TIMEOUT)
                if not done.rc:  # it is there once etcd has begun
                    meter.advance(int(done.stdout.split()[0]))

    watcher = Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        over.set()
        watcher.join()

"""Add, promote, and remove etcd members."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import TypeVar

from cpkit.change.members import MemberAccess
from cpkit.errors import CpkitError, Refused
from cpkit.etcd.client import EtcdRefused, EtcdTimeout, EtcdUnavailable, MemberClient, MemberRow
from cpkit.inventory.cluster import Node
from cpkit.runs.run import Meter
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import connect
from cpkit.waiting import scaled

T = TypeVar("T")
MEMBER_TIMEOUT = 60.0  # seconds; etcd may reject a membership change for 5 s after the previous one
CATCH_UP_TIMEOUT = 300.0  # seconds for a learner to receive the leader's log
POLL_INTERVAL = 0.3


class EtcdMembership:
    """Changes etcd's membership through its healthy voting members."""

    def __init__(self, members: MemberAccess, snapshot: Snapshot, besides: Collection[str] = ()) -> None:
        self._members = members
        self._names = [
            name
            for name, status in snapshot.etcd.statuses.items()
            if name not in besides and not status.error and not status.linearizable and not status.learner
        ]

    def add_learner(self, url: str) -> tuple[MemberRow, ...]:
        """Add a learner at this peer URL unless the member exists, and return the member list."""

        def attempt(client: MemberClient) -> tuple[MemberRow, ...]:
            listed = client.members()
            if any(url in member.peer_urls for member in listed):
                return listed
            if learners := [member.name or member.id for member in listed if member.learner]:
                text = f"{learners[0]} is already a learner, and etcd allows only one at a time"
                raise Refused(text, hint="Try again after it has been promoted or removed.")
            client.add_learner(url)
            return client.members()

        return self._retry(attempt, MEMBER_TIMEOUT)

    def promote(self, url: str) -> None:
        """Promote the member at this URL once it has caught up."""

        def attempt(client: MemberClient) -> None:
            joiner = next((member for member in client.members() if url in member.peer_urls), None)
            if joiner is None:
                raise Refused(f"the etcd member at {url} no longer exists", hint="Run the same command again.")
            if joiner.learner:
                try:
                    client.promote(joiner.id)
                except EtcdRefused as error:
                    if "sync with leader" not in error.message:
                        raise
                    raise EtcdUnavailable(error.message, node=error.node) from error

        self._retry(attempt, CATCH_UP_TIMEOUT)

    def remove(self, member: str) -> None:
        def attempt(client: MemberClient) -> None:
            if any(row.id == member for row in client.members()):
                client.remove(member)

        self._retry(attempt, MEMBER_TIMEOUT)

    def _retry(self, attempt: Callable[[MemberClient], T], timeout: float) -> T:
        """Try each member in turn, and retry temporary errors until the timeout."""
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
        raise CpkitError("no etcd member is serving requests", hint="See: cpkit health")


SIZE_INTERVAL, SIZE_TIMEOUT = 2.0, 10.0


@contextmanager
def show_copy(node: Node, data_dir: str, meter: Meter) -> Iterator[None]:
    """Show how much data a new member has received. A large database on a slow network can take hours."""
    over = Event()

    def watch() -> None:
        with suppress(CpkitError), connect(node) as connection:
            while not over.wait(SIZE_INTERVAL):
                argv = ["du", "--summarize", "--bytes", f"{data_dir}/member/snap"]
                done = connection.run(argv, sudo=True, timeout=SIZE_TIMEOUT)
                if not done.rc:  # the directory exists once etcd has started
                    meter.advance(int(done.stdout.split()[0]))

    watcher = Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        over.set()
        watcher.join()

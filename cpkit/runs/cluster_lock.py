"""The cluster lock: a file on each control-plane node, which every change must hold."""

import fcntl
import json
import os
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from cpkit import ansible
from cpkit.errors import Locked, Refused
from cpkit.inventory.cluster import Cluster, Node
from cpkit.paths import state_dir
from cpkit.runs.run import open_run, user_and_host
from cpkit.ssh import Connection, connect, fan_out


def lock_owner() -> str:
    """Return the lock owner's name, which is stable on this machine and differs on every other one.

    A random part distinguishes identical user and host names. It is stored with the file's inode, so that a copy of the
    state directory, for example in a container image, becomes a different owner. Machines that act as one, such as
    operator replicas, share a name through CPKIT_LOCK_OWNER.
    """
    if shared := os.environ.get("CPKIT_LOCK_OWNER"):
        return shared
    path = state_dir() / "owner"
    path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+") as stream:
        fcntl.flock(stream, fcntl.LOCK_EX)
        inode = str(os.fstat(stream.fileno()).st_ino)
        token, _, original = stream.read().partition(" ")
        if original != inode:
            token = secrets.token_hex(4)
            stream.seek(0)
            stream.truncate()
            stream.write(f"{token} {inode}")
    return f"{user_and_host()} ({token})"


LOCK_FILE = "/run/cpkit/lock.json"
CLUSTER_FILE = "/etc/cpkit/cluster.json"
LOCK_TIMEOUT = 10.0


@dataclass(frozen=True)
class Holder:
    """Who holds the lock on a node, and since when. The owner is "" if the lock file is unreadable."""

    node: str
    owner: str
    since: int  # seconds since the epoch


def lock_holders(cluster: Cluster) -> dict[str, Holder | None]:
    """Read the lock on each reachable control-plane node. Refuse nodes that belong to another cluster."""
    answers = fan_out(cluster.control_plane, lambda node: _lock_holder(node, cluster.name), deadline=LOCK_TIMEOUT)
    for answer in answers.values():
        if isinstance(answer, Refused):
            raise answer
    return {name: holder for name, holder in answers.items() if holder is None or isinstance(holder, Holder)}


def _lock_holder(node: Node, cluster: str) -> Holder | None:
    with connect(node) as connection:
        refuse_other_cluster(connection, cluster)
        lock = _read_json(connection, LOCK_FILE)
    return None if lock is None else Holder(node.name, str(lock.get("owner", "")), int(lock.get("since", 0)))


def refuse_other_cluster(connection: Connection, cluster: str) -> None:
    """Refuse a node that belongs to a different cluster than the inventory's."""
    other = (_read_json(connection, CLUSTER_FILE) or {}).get("name", cluster)
    if other != cluster:
        raise Refused(
            f"it belongs to the cluster {other}, and the inventory describes {cluster}",
            hint="Correct its address or cluster_name, or use a different host.",
            node=connection.node.name,
        )


def _read_json(connection: Connection, path: str) -> dict[str, Any] | None:
    """Read a JSON file on a node. Return None if it is missing, and {} if it is invalid."""
    result = connection.run(["cat", "--", path], timeout=5)
    if result.rc:
        return None
    try:
        return dict(json.loads(result.stdout))
    except (ValueError, TypeError):
        return {}


def require_unlocked(cluster: Cluster) -> tuple[str, ...]:
    """Return the reachable control-plane nodes. Raise Locked if someone else holds the lock on any of them."""
    holders = lock_holders(cluster)
    for holder in filter(None, holders.values()):
        if holder.owner != lock_owner():
            raise Locked(
                f"the cluster is locked by {holder.owner or 'an unknown user'}",
                node=holder.node,
                hint="Wait until that run has finished. If its process has died, release the lock: cpkit unlock",
            )
    return tuple(holders)


def release_own_locks(cluster: Cluster) -> None:
    """Release the locks that an earlier run of the same owner left behind."""
    held = [holder for holder in lock_holders(cluster).values() if holder and holder.owner == lock_owner()]
    if held:
        release_locks(cluster, held)


def release_locks(cluster: Cluster, held: Iterable[Holder]) -> None:
    """Release locks on nodes, regardless of their owner. Raise Locked if a run is active on this machine."""
    nodes: dict[str, list[str]] = {}
    for holder in held:
        nodes.setdefault(holder.owner, []).append(holder.node)
    with open_run(cluster.name, "unlock") as run, run.step("Release the lock"):
        for owner, names in nodes.items():
            play = ansible.play_on(cluster, "unlock.yml", limit=",".join(names), lock_owner=owner)
            outcome = ansible.run(play, log=run.log, on_event=lambda _: None, keep_open=(run.lock,))
            if outcome.failures:
                raise ansible.failure(outcome)

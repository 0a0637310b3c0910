"""The lock of a cluster: files on its control-plane nodes, which whoever changes it must hold."""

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
    """Name the owner of locks on nodes: the same in every run here, and different on any other machine.

    A random part tells apart users and hosts of the same names. The file's inode is kept beside it, because a copy of
    the state directory, as in a container's image, belongs to somebody else. Several machines that act as one, as the
    replicas of the operator, have the same name in CPKIT_LOCK_OWNER.
    """
    if shared := os.environ.get("CPKIT_LOCK_OWNER"):
        return shared
    path = state_dir() / "owner"
    path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+") as stream:
        fcntl.flock(stream, fcntl.LOCK_EX)
        inode = str(os.fstat(stream.fileno()).st_ino)
        mine, _, original = stream.read().partition(" ")
        if original != inode:
            mine = secrets.token_hex(4)
            stream.seek(0)
            stream.truncate()
            stream.write(f"{mine} {inode}")
    return f"{user_and_host()} ({mine})"


LOCK_FILE = "/run/cpkit/lock.json"
CLUSTER_FILE = "/etc/cpkit/cluster.json"
LOCK_TIMEOUT = 10.0


@dataclass(frozen=True)
class Holder:
    """Who holds the lock on a node, and since when; no owner if the lock cannot be read."""

    node: str
    owner: str
    since: int  # seconds since the epoch


def lock_holders(cluster: Cluster) -> dict[str, Holder | None]:
    """Read the cluster's lock on each control-plane node that answers; refuse nodes of another cluster."""
    found = fan_out(cluster.control_plane, lambda node: _lock_holder(node, cluster.name), deadline=LOCK_TIMEOUT)
    for answer in found.values():
        if isinstance(answer, Refused):
            raise answer
    return {name: held for name, held in found.items() if held is None or isinstance(held, Holder)}


def _lock_holder(node: Node, cluster: str) -> Holder | None:
    with connect(node) as connection:
        refuse_other_cluster(connection, cluster)
        held = _read_json(connection, LOCK_FILE)
    return None if held is None else Holder(node.name, str(held.get("owner", "")), int(held.get("since", 0)))


def refuse_other_cluster(connection: Connection, cluster: str) -> None:
    """Refuse a node that belongs to another cluster than the inventory describes."""
    other = (_read_json(connection, CLUSTER_FILE) or {}).get("name", cluster)
    if other != cluster:
        raise Refused(
            f"it belongs to the cluster {other}, and the inventory describes {cluster}",
            hint="Correct its address or cluster_name, or use another machine.",
            node=connection.node.name,
        )


def _read_json(connection: Connection, path: str) -> dict[str, Any] | None:
    """Read a file on a node: None if there is none, {} if it is damaged."""
    done = connection.run(["cat", "--", path], timeout=5)
    if done.rc:
        return None
    try:
        return dict(json.loads(done.stdout))
    except (ValueError, TypeError):
        return {}


def require_unlocked(cluster: Cluster) -> tuple[str, ...]:
    """Return the control-plane nodes that answer; Locked while somebody else's run holds the lock on one."""
    found = lock_holders(cluster)
    for holder in filter(None, found.values()):
        if holder.owner != lock_owner():
            raise Locked(
                f"the cluster is locked by {holder.owner or 'an unknown user'}",
                node=holder.node,
                hint="Wait until that run has finished. If it is dead, release the lock: cpkit unlock",
            )
    return tuple(found)


def release_own_locks(cluster: Cluster) -> None:
    """Release what an earlier run of the same owner has left locked."""
    held = [holder for holder in lock_holders(cluster).values() if holder and holder.owner == lock_owner()]
    if held:
        release_locks(cluster, held)


def release_locks(cluster: Cluster, held: Iterable[Holder]) -> None:
    """Release locks on nodes, whoever holds them; Locked while a run of this machine is running."""
    nodes: dict[str, list[str]] = {}
    for holder in held:
        nodes.setdefault(holder.owner, []).append(holder.node)
    with open_run(cluster.name, "unlock") as run, run.step("Release the lock"):
        for owner, names in nodes.items():
            play = ansible.play_on(cluster, "unlock.yml", limit=",".join(names), lock_owner=owner)
            outcome = ansible.run(play, log=run.log, on_event=lambda _: None, keep_open=(run.lock,))
            if outcome.failures:
                raise ansible.failure(outcome)

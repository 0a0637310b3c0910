"""Choose the etcd member to back up, and count its keys."""

from collections.abc import Mapping, Sequence

from cpkit.backup.archive import Hash, Source
from cpkit.errors import Refused, Unreachable
from cpkit.etcd.client import MemberClient, MemberStatus, range_end
from cpkit.snapshot.model import Snapshot

OTHER_KEYS = "(not of Kubernetes)"
ALL_KEYS = b"\0"


def count_resources(member: MemberClient, revision: int, *, uncounted: bytes = b"") -> dict[str, int]:
    """Count the keys of each resource at a revision. This takes two small calls per resource and reads no values."""
    counts: dict[str, int] = {}
    start, end = b"/registry/", range_end(b"/registry/")
    while keys := member.keys(start, end, revision=revision, limit=1):
        prefix = _resource_prefix(keys[0])
        start = range_end(prefix)
        name = prefix.decode("utf-8", "replace").removeprefix("/registry/").rstrip("/")
        counts[name] = member.count(prefix, start, revision=revision)
    others = member.count(ALL_KEYS, ALL_KEYS, revision=revision) - sum(counts.values())
    if uncounted:
        others -= member.count(uncounted, range_end(uncounted), revision=revision)
    return counts | ({OTHER_KEYS: others} if others else {})


def _resource_prefix(key: bytes) -> bytes:
    """Truncate a key after its resource. Resources of dotted API groups and of services are one level deeper."""
    words = key.split(b"/")
    length = 4 if len(words) > 4 and (b"." in words[2] or words[2] == b"services") else 3
    return b"/".join(words[:length]) + (b"/" if len(words) > length else b"")


CAUGHT_UP = 100  # Raft entries by which a member may lag under write load


def choose_member(snapshot: Snapshot, *, only: str = "") -> Source:
    """Choose a healthy, caught-up follower, or else the leader. Without quorum, choose the most up-to-date member.

    A snapshot does not need quorum. If no member qualifies, the error gives the reason for each one.
    """
    statuses = snapshot.etcd.statuses
    if only and only not in statuses:
        raise Refused(f"{only} is not a control-plane node of {snapshot.plan.cluster}")
    problems = {name: _problem(name, statuses) for name in ([only] if only else statuses)}
    eligible = {name: statuses[name] for name, problem in problems.items() if not problem}
    if not eligible:
        kind = Unreachable if all(statuses[name].error for name in problems) else Refused
        reasons = "; ".join(f"{name} {problem}" for name, problem in problems.items())
        raise kind(f"no etcd member can be backed up: {reasons}", hint="See: cpkit health")
    connected = {name: status for name, status in eligible.items() if not status.linearizable}
    if connected:
        name = min(connected, key=lambda name: (_leads(eligible[name]), eligible[name].seconds, name))
        reason = "the leader, because no other voter is caught up" if _leads(eligible[name]) else "a caught-up follower"
    else:
        name = max(
            eligible,
            key=lambda name: (max(eligible[name].terms, default=0), eligible[name].applied, eligible[name].revision),
        )
        reason = "the most up-to-date reachable member; etcd has no quorum"
    return Source(
        name, eligible[name].id, _leads(eligible[name]), bool(connected), "chosen by --member" if only else reason
    )


def _problem(name: str, statuses: Mapping[str, MemberStatus]) -> str:
    """Return why a member cannot be the source, or "" if it can."""
    status = statuses[name]
    if status.error:
        return f"is unreachable ({status.error})"
    if status.learner:
        return "is a learner"
    if "CORRUPT" in status.alarms:
        return "has a CORRUPT alarm"
    reachable = [member for member in statuses.values() if not member.error]
    behind = max(member.index for member in reachable) - status.applied
    # Without quorum no member can catch up, so lag is not a problem: the most up-to-date member is chosen.
    if behind > CAUGHT_UP and any(not member.linearizable for member in reachable):
        return f"lags by {behind} log entries"
    comparable = [
        member.hash for member in reachable if member.hash is not None and member.compacted == status.compacted
    ]
    if status.hash is not None and comparable.count(status.hash) * 2 <= len(comparable):
        return "has different data than the majority"
    return ""


def _leads(status: MemberStatus) -> bool:
    return status.leader == status.id


def refuse_minority(node: str, hashes: Sequence[Hash]) -> None:
    """Refuse a source whose hash differs from that of most members with the same history."""
    own = next((member for member in hashes if member.node == node), None)
    if own is None:
        return
    comparable = [member for member in hashes if member.compacted == own.compacted]
    others = [member.node for member in comparable if member.hash != own.hash]
    if len(others) * 2 >= len(comparable):
        raise Refused(
            f"etcd data at revision {own.revision} differs from that of {', '.join(others)}",
            node=node,
            hint="One of these members is corrupt. Run cpkit health, and choose a healthy one with --member NODE.",
        )

"""Choose the etcd member to back up, and count its keys."""

from collections.abc import Mapping, Sequence

from cpkit.backup.archive import Hash, Source
from cpkit.errors import Refused, Unreachable
from cpkit.etcd.client import MemberClient, MemberStatus, range_end
from cpkit.snapshot.model import Snapshot

OTHER_KEYS = "(not of Kubernetes)"
ALL_KEYS = b"\0"


def count_resources(member: MemberClient, revision: int, *, uncounted: bytes = b"") -> dict[str, int]:
    """Count the keys of each resource at a revision, without reading values: two small calls for each."""
    found: dict[str, int] = {}
    start, end = b"/registry/", range_end(b"/registry/")
    while keys := member.keys(start, end, revision=revision, limit=1):
        prefix = _resource_prefix(keys[0])
        start = range_end(prefix)
        name = prefix.decode("utf-8", "replace").removeprefix("/registry/").rstrip("/")
        found[name] = member.count(prefix, start, revision=revision)
    others = member.count(ALL_KEYS, ALL_KEYS, revision=revision) - sum(found.values())
    if uncounted:
        others -= member.count(uncounted, range_end(uncounted), revision=revision)
    return found | ({OTHER_KEYS: others} if others else {})


def _resource_prefix(key: bytes) -> bytes:
    """Cut /registry/pods/… after the resource; groups with a dot, and services, have their resources one level down."""
    words = key.split(b"/")
    length = 4 if len(words) > 4 and (b"." in words[2] or words[2] == b"services") else 3
    return b"/".join(words[:length]) + (b"/" if len(words) > length else b"")


CAUGHT_UP = 100  # log entries a member may be behind while others write


def choose_member(snapshot: Snapshot, *, only: str = "") -> Source:
    """Choose a healthy, caught-up follower, else the leader; without quorum the survivor that has seen most.

    A snapshot needs no quorum. Raises with every member's reason if none is fit, or if the one named is not.
    """
    statuses = snapshot.etcd.statuses
    if only and only not in statuses:
        raise Refused(f"{only} is not a control-plane node of {snapshot.plan.cluster}")
    problems = {name: _problem(name, statuses) for name in ([only] if only else statuses)}
    fit = {name: statuses[name] for name, problem in problems.items() if not problem}
    if not fit:
        kind = Unreachable if all(statuses[name].error for name in problems) else Refused
        reasons = "; ".join(f"{name} {problem}" for name, problem in problems.items())
        raise kind(f"no member can be backed up: {reasons}", hint="See: cpkit health")
    connected = {name: status for name, status in fit.items() if not status.linearizable}
    if connected:
        name = min(connected, key=lambda name: (_leads(fit[name]), fit[name].seconds, name))
        reason = "the leader: no other voter is caught up" if _leads(fit[name]) else "a follower that is caught up"
    else:
        name = max(fit, key=lambda name: (max(fit[name].terms, default=0), fit[name].applied, fit[name].revision))
        reason = "the most advanced member that answers; the cluster has no quorum"
    return Source(name, fit[name].id, _leads(fit[name]), bool(connected), "chosen by --member" if only else reason)


def _problem(name: str, statuses: Mapping[str, MemberStatus]) -> str:
    """Say why a member may not be the source; "" if it may."""
    status = statuses[name]
    if status.error:
        return f"does not answer ({status.error})"
    if status.learner:
        return "is a learner"
    if "CORRUPT" in status.alarms:
        return "has raised the alarm CORRUPT"
    answering = [each for each in statuses.values() if not each.error]
    behind = max(each.index for each in answering) - status.applied
    # Without quorum nobody can catch up: the most advanced survivor is chosen, however far behind the others are.
    if behind > CAUGHT_UP and any(not each.linearizable for each in answering):
        return f"lags by {behind} log entries"
    comparable = [each.hash for each in answering if each.hash is not None and each.compacted == status.compacted]
    if status.hash is not None and comparable.count(status.hash) * 2 <= len(comparable):
        return "holds other keys than the majority"
    return ""


def _leads(status: MemberStatus) -> bool:
    return status.leader == status.id


def refuse_minority(node: str, hashes: Sequence[Hash]) -> None:
    """Refuse a source that hashes otherwise than most members with the same history."""
    own = next((each for each in hashes if each.node == node), None)
    if own is None:
        return
    comparable = [each for each in hashes if each.compacted == own.compacted]
    others = [each.node for each in comparable if each.hash != own.hash]
    if len(others) * 2 >= len(comparable):
        raise Refused(
            f"holds other keys at revision {own.revision} than {', '.join(others)}",
            node=node,
            hint="One of them is corrupt. See cpkit health, and name a healthy one: --member NODE",
        )

"""Detect restores and CA rotations that an earlier run left unfinished."""

from collections.abc import Mapping
from dataclasses import dataclass

from cpkit.errors import Refused
from cpkit.pki.ca_rotation import FILES, WORDS, Name
from cpkit.snapshot.model import Snapshot
from cpkit.snapshot.restore import RestoreFacts, RestoreMarker
from cpkit.text import join

Facts = Mapping[str, RestoreFacts]  # by node


@dataclass(frozen=True)
class RestoreInProgress:
    """An unfinished restore, with the stage that each node has reached, or "" if it has not started there."""

    restore: str
    backup: str
    stages: dict[str, str]
    aside: tuple[str, ...]  # where the old data is
    revision: int = 0  # the revision of the restored data

    def anywhere(self, stage: str) -> bool:
        return any(RestoreMarker(stage=current).reached(stage) for current in self.stages.values())

    def reached(self, node: str, stage: str) -> bool:
        return RestoreMarker(stage=self.stages.get(node, "")).reached(stage)


def restore_in_progress(facts: Facts) -> RestoreInProgress | None:
    """Find the unfinished restore on the nodes. Raises Refused if there are several."""
    markers = {name: node.marker for name, node in facts.items() if node.marker}
    unfinished = {name: marker for name, marker in markers.items() if marker.under_way}
    if not unfinished:
        return None
    marker = next(iter(unfinished.values()))
    if any(other.restore != marker.restore for other in unfinished.values()):
        restores = join(f"{name} from {other.backup}" for name, other in unfinished.items())
        hint = (
            "Manually roll every node back to its old data, then start one restore.\n"
            '  See "Roll back by hand" in docs/runbooks/restore.md.'
        )
        raise Refused(f"several restores are in progress: {restores}", hint=hint)
    same = {name: other for name, other in markers.items() if other.restore == marker.restore}
    stages = {name: same[name].stage if name in same else "" for name in facts}
    aside = tuple(f"{name}:{other.aside}" for name, other in same.items() if other.aside)
    return RestoreInProgress(marker.restore, marker.backup, stages, aside, marker.revision)


def new_cas(snapshot: Snapshot) -> dict[Name, str]:
    """Return the fingerprints of the new CAs during a rotation. Raises Refused if the nodes disagree."""
    fingerprints: dict[Name, str] = {}
    for node, facts in snapshot.control_plane.items():
        rotation = facts.host.rotation if facts.host else None
        for name in FILES:
            fingerprint = rotation.new.get(name, "") if rotation else ""
            if fingerprint and fingerprints.setdefault(name, fingerprint) != fingerprint:
                raise Refused(
                    f"the new version of {WORDS[name]} differs between this node and the others",
                    node=node,
                    hint="Compare /var/lib/cpkit/rotation on all nodes. One copy was modified.",
                )
    return fingerprints

"""Restores and rotations of CAs that an earlier run has begun and not finished."""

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
    """An unfinished restore, and the stage that each node has reached, "" for none."""

    restore: str
    backup: str
    stages: dict[str, str]
    aside: tuple[str, ...]  # where the old data is
    revision: int = 0  # of the restored data

    def anywhere(self, stage: str) -> bool:
        return any(RestoreMarker(stage=each).reached(stage) for each in self.stages.values())

    def reached(self, node: str, stage: str) -> bool:
        return RestoreMarker(stage=self.stages.get(node, "")).reached(stage)


def restore_in_progress(facts: Facts) -> RestoreInProgress | None:
    """Find the unfinished restore on the nodes; Refused if there are several."""
    markers = {name: each.marker for name, each in facts.items() if each.marker}
    begun = {name: marker for name, marker in markers.items() if marker.under_way}
    if not begun:
        return None
    marker = next(iter(begun.values()))
    if any(each.restore != marker.restore for each in begun.values()):
        found = join(f"{name} from {each.backup}" for name, each in begun.items())
        hint = (
            "Return every node to its old data by hand, then start one restore.\n"
            '  See "Roll back by hand" in docs/runbooks/restore.md.'
        )
        raise Refused(f"several restores are in progress: {found}", hint=hint)
    same = {name: each for name, each in markers.items() if each.restore == marker.restore}
    stages = {name: same[name].stage if name in same else "" for name in facts}
    aside = tuple(f"{name}:{each.aside}" for name, each in same.items() if each.aside)
    return RestoreInProgress(marker.restore, marker.backup, stages, aside, marker.revision)


def new_cas(snapshot: Snapshot) -> dict[Name, str]:
    """Fingerprints of the new CAs that nodes keep during a rotation. Refused if nodes keep different ones."""
    found: dict[Name, str] = {}
    for node, facts in snapshot.control_plane.items():
        rotation = facts.host.rotation if facts.host else None
        for name in FILES:
            mark = rotation.new.get(name, "") if rotation else ""
            if mark and found.setdefault(name, mark) != mark:
                raise Refused(
                    f"its new version of {WORDS[name]} differs from that of other nodes",
                    node=node,
                    hint="Compare /var/lib/cpkit/rotation on all nodes: one was edited by hand.",
                )
    return found

"""Snapshots captured from a real cluster, and ways to change them.

`healthy.json` is complete. The others contain only the differences that some check can see.
"""

import json
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from cpkit.snapshot.model import Snapshot

FOLDER = Path(__file__).parent.parent / "snapshots"
NAMES = sorted(path.stem for path in FOLDER.glob("*.json"))
Raw = dict[str, Any]
Edit = Callable[[Raw], object]


@cache
def text(name: str) -> str:
    return (FOLDER / f"{name}.json").read_text()


def document(name: str) -> Raw:
    """Load a fresh copy of a captured document."""
    loaded: Raw = json.loads(text(name))
    if difference := loaded.pop("difference", None):
        loaded["snapshot"] = document("healthy")["snapshot"]
        _change(loaded["snapshot"], difference)
    return loaded


def _change(facts: Raw, difference: Raw) -> None:
    """Apply a difference. `name-` removes an entry, and an empty mapping removes all entries."""
    for name, value in difference.items():
        if name.endswith("-"):
            del facts[name.removesuffix("-")]
        elif value and isinstance(value, dict) and isinstance(facts.get(name), dict):
            _change(facts[name], value)
        else:
            facts[name] = value


@cache
def _adapter() -> TypeAdapter[Snapshot]:
    return TypeAdapter(Snapshot)


@cache
def captured(name: str) -> Snapshot:
    return _adapter().validate_python(document(name)["snapshot"])


def snapshot_with(*edits: Edit, of: str = "healthy") -> Snapshot:
    """Return a captured snapshot with some facts changed."""
    raw: Raw = document(of)["snapshot"]
    for edit in edits:
        edit(raw)
    return _adapter().validate_python(raw)


def host(raw: Raw, node: str) -> Raw:
    facts: Raw = raw["nodes"][node]["host"]
    return facts


def certificate(raw: Raw, node: str, name: str) -> Raw:
    match: Raw = next(entry for entry in raw["nodes"][node]["certificates"] if entry["path"].endswith(name))
    return match


def unreachable(node: str) -> Edit:
    """Make a node unreachable."""

    def edit(raw: Raw) -> None:
        raw["nodes"][node].update(host=None, certificates=[], clock=None, error="cannot be reached", hint="Look at it.")
        if node in raw["etcd"]["statuses"]:
            raw["etcd"]["statuses"][node] = {"error": "cannot be reached"}

    return edit

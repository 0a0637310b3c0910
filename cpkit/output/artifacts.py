"""Format cached binaries and images."""

from typing import Any

from cpkit.binaries.cache import Entry, Target


def target_json(target: Target) -> dict[str, Any]:
    version = target.product.title if target.product.name == "image" else str(target.version)
    return {"product": target.product.name, "version": version, "arch": target.arch}


def entry_json(entry: Entry) -> dict[str, Any]:
    return target_json(entry.target) | {
        "fetched": entry.fetched.isoformat(timespec="seconds"),
        "origin": {"kind": entry.origin.kind, "place": entry.origin.place, "build": entry.origin.build},
        "binaries": [{"name": each.name, "sha256": each.sha256, "size": each.size} for each in entry.binaries],
        "directory": str(entry.directory),
    }

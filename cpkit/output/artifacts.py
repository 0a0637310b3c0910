"""Format cached binaries and images."""

from collections.abc import Sequence
from typing import Any

from rich.text import Text

from cpkit.binaries.cache import Entry, Target


def fetched_text(entries: Sequence[Entry]) -> str:
    return "\n".join(
        f"{entry.target}: {len(entry.binaries)} binaries, {entry.size / 1e6:.1f} MB, in {entry.directory}"
        for entry in entries
    )


def cache_page(entries: Sequence[Entry]) -> Text:
    lines = []
    for entry in entries:
        origin = f"built with {entry.origin.build['go']}" if entry.origin.build else f"from {entry.origin.place}"
        details = f"  {entry.size / 1e6:.1f} MB, {origin}, {entry.fetched.astimezone():%Y-%m-%d %H:%M}"
        lines.append(Text.assemble((str(entry.target), "bold"), details))
        lines += [Text(f"  {binary.path}") for binary in entry.binaries]
    return Text("\n").join(lines) or Text("The cache is empty. Fill it with `cpkit artifacts fetch`.")


def target_json(target: Target) -> dict[str, Any]:
    version = target.product.title if target.product.name == "image" else str(target.version)
    return {"product": target.product.name, "version": version, "arch": target.arch}


def entry_json(entry: Entry) -> dict[str, Any]:
    return target_json(entry.target) | {
        "fetched": entry.fetched.isoformat(timespec="seconds"),
        "origin": {"kind": entry.origin.kind, "place": entry.origin.place, "build": entry.origin.build},
        "binaries": [{"name": file.name, "sha256": file.sha256, "size": file.size} for file in entry.binaries],
        "directory": str(entry.directory),
    }

"""Format what `cpkit adopt` discovered, as text or JSON."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from shlex import quote
from typing import Any

from cpkit.inventory.template import scalar
from cpkit.operations.adopt.adopt import Adoption
from cpkit.text import counted, join

LISTED = 5  # maximum number of workers to list


def adoption_json(adoption: Adoption) -> str:
    inventory = adoption.inventory
    document = {
        "schema": 1,
        "cluster": inventory.directory.absolute().name,
        "inventory": str(adoption.directory.absolute()) if adoption.directory else None,
        "endpoint": inventory.endpoint,
        "control_plane": dict(inventory.control_plane),
        "workers": dict(inventory.workers),
        "variables": dict(adoption.settings.values),
        "not_held": list(adoption.settings.lost),
        "undone_by_upgrade": [asdict(edit) for edit in adoption.undone],
        "notes": list(adoption.notes),
        "next": list(next_steps(adoption)),
    }
    return json.dumps(document, indent=2, ensure_ascii=False)


def adoption_text(adoption: Adoption) -> str:
    """Describe the cluster, which of its settings the inventory does and does not cover, and the next steps."""
    inventory, values = adoption.inventory, adoption.settings.values
    name, workers = inventory.directory.absolute().name, inventory.workers
    nodes = [f"{node} {address}" for node, address in inventory.control_plane]
    nodes += [f"{node} {address}" for node, address in workers[:LISTED]]
    nodes += [f"and {len(workers) - LISTED} more"] if len(workers) > LISTED else []
    versions = f"Kubernetes {values['cluster_kubernetes_version']}, etcd {values['cluster_etcd_version']}"
    count = counted(len(inventory.control_plane), "control-plane node")
    lines = [f"{name}: {versions}, {count}, {counted(len(workers), 'worker')}, {inventory.endpoint}"]
    lines.append(f"  {', '.join(nodes)}")
    lines += _section("Settings that differ from cpkit's defaults, recorded in the inventory:", _recorded(values))
    lines += _section("Settings that an inventory cannot represent:", adoption.settings.lost)
    for edit in adoption.undone:
        title = f"On {join(edit.nodes)}, the next kubeadm upgrade would remove (-) or add (+) these in {edit.manifest}:"
        lines += _section(title, edit.lines)
    lines += _section("Notes:", adoption.notes)
    if not adoption.directory:
        return "\n".join([*lines, "", "Dry run: no inventory was written. To write it, omit --dry-run."])
    written = f"Wrote {adoption.directory}/hosts.yml and {adoption.directory}/group_vars/all.yml"
    lines += ["", f"{written}. No host was changed."]
    lines += _section(
        "Next, take a backup, test restoring it, and check the cluster's health:", [*next_steps(adoption)]
    )
    return "\n".join(lines)


def _section(title: str, lines: Sequence[str]) -> list[str]:
    return ["", title, *(f"  {line}" for line in lines)] if lines else []


def _recorded(values: Mapping[str, Any]) -> list[str]:
    return [f"{name}: {_line(value)}" for name, value in values.items() if not name.endswith("_version")]


def _line(value: Any) -> str:
    """Format a value on one line. Disabled flags are only counted."""
    if isinstance(value, str) and "\n" in value:
        return f"{len(value.splitlines())} lines"
    if not isinstance(value, dict):
        return scalar(value)
    flags = [f"{key}={item if isinstance(item, str) else scalar(item)}" for key, item in value.items() if item != ""]
    off = len(value) - len(flags)
    return ", ".join([*flags, *([f"{off} of cpkit's flags disabled"] if off else [])])


def next_steps(adoption: Adoption) -> Iterator[str]:
    """Yield the commands to run next, starting with the backup because it matters most."""
    target = adoption.inventory.target
    named = quote(target if "/" in target else adoption.inventory.directory.name)
    yield "cpkit backup key ~/backup.key"
    yield f"cpkit backup etcd -i {named} --store /srv/backups --recipient age1…"
    versions = (adoption.settings.values[f"cluster_{product}_version"] for product in ("kubernetes", "etcd"))
    yield "cpkit artifacts fetch --version {} --etcd-version {}".format(*versions)  # the drill runs these versions
    yield "cpkit backup verify latest --store /srv/backups --identity ~/backup.key --drill"
    yield f"cpkit health -i {named}"

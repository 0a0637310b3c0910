"""Print what `cpkit adopt` has found, as text or JSON."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from shlex import quote
from typing import Any

from cpkit.inventory.template import scalar
from cpkit.operations.adopt.adopt import Adoption
from cpkit.text import join, plural

LISTED = 5  # workers that are named


def adoption_json(found: Adoption) -> str:
    """The result for programs."""
    inventory = found.inventory
    document = {
        "schema": 1,
        "cluster": inventory.directory.absolute().name,
        "inventory": str(found.directory.absolute()) if found.directory else None,
        "endpoint": inventory.endpoint,
        "control_plane": dict(inventory.control_plane),
        "workers": dict(inventory.workers),
        "variables": dict(found.settings.values),
        "not_held": list(found.settings.lost),
        "undone_by_upgrade": [asdict(each) for each in found.undone],
        "notes": list(found.notes),
        "next": list(next_steps(found)),
    }
    return json.dumps(document, indent=2, ensure_ascii=False)


def adoption_text(found: Adoption) -> str:
    """The result for people: the cluster, what its inventory holds and what not, and what to do next."""
    inventory, values = found.inventory, found.settings.values
    name, workers = inventory.directory.absolute().name, inventory.workers
    nodes = [f"{node} {address}" for node, address in inventory.control_plane]
    nodes += [f"{node} {address}" for node, address in workers[:LISTED]]
    nodes += [f"and {len(workers) - LISTED} more"] if len(workers) > LISTED else []
    versions = f"Kubernetes {values['cluster_kubernetes_version']}, etcd {values['cluster_etcd_version']}"
    count = f"{len(inventory.control_plane)} control-plane {plural('node', len(inventory.control_plane))}"
    lines = [f"{name}: {versions}, {count}, {len(workers)} {plural('worker', len(workers))}, {inventory.endpoint}"]
    lines.append(f"  {', '.join(nodes)}")
    lines += _section("Where it differs from cpkit's own clusters, the inventory says so:", _held(values))
    lines += _section("This has no place in an inventory:", found.settings.lost)
    for each in found.undone:
        title = f"On {join(each.nodes)}, the next kubeadm upgrade would take out of {each.manifest} (-) or add (+):"
        lines += _section(title, each.lines)
    lines += _section("Worth knowing:", found.notes)
    if not found.directory:
        return "\n".join([*lines, "", "Dry run: no inventory was written. Without --dry-run, it is."])
    written = f"Wrote {found.directory}/hosts.yml and {found.directory}/group_vars/all.yml"
    lines += ["", f"{written}. No machine was changed."]
    lines += _section("Next, a backup that is proven to restore, and then the cluster's health:", [*next_steps(found)])
    return "\n".join(lines)


def _section(title: str, lines: Sequence[str]) -> list[str]:
    return ["", title, *(f"  {line}" for line in lines)] if lines else []


def _held(values: Mapping[str, Any]) -> list[str]:
    return [f"{name}: {_line(value)}" for name, value in values.items() if not name.endswith("_version")]


def _line(value: Any) -> str:
    """A value on one line; of the flags that are off, their number."""
    if isinstance(value, str) and "\n" in value:
        return f"{len(value.splitlines())} lines"
    if not isinstance(value, dict):
        return scalar(value)
    given = [f"{key}={each if isinstance(each, str) else scalar(each)}" for key, each in value.items() if each != ""]
    off = len(value) - len(given)
    return ", ".join([*given, *([f"{off} of cpkit's flags off"] if off else [])])


def next_steps(found: Adoption) -> Iterator[str]:
    """Commands: first the backup, as it is worth most."""
    target = found.inventory.target
    named = quote(target if "/" in target else found.inventory.directory.name)
    yield "cpkit backup key ~/backup.key"
    yield f"cpkit backup etcd -i {named} --store /srv/backups --recipient age1…"
    versions = (found.settings.values[f"cluster_{product}_version"] for product in ("kubernetes", "etcd"))
    yield "cpkit artifacts fetch --version {} --etcd-version {}".format(*versions)  # the drill starts the same
    yield "cpkit backup verify latest --store /srv/backups --identity ~/backup.key --drill"
    yield f"cpkit health -i {named}"

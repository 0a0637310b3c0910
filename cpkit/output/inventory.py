"""Print what cpkit makes of an inventory, as tables or JSON."""

import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.inventory.cluster import Node
from cpkit.inventory.hosts import Place
from cpkit.inventory.load import Inventory
from cpkit.inventory.secrets import shown
from cpkit.inventory.template import scalar
from cpkit.layout.network import host_port
from cpkit.output.tables import compact_table
from cpkit.ssh import route


def inventory_json(inventory: Inventory) -> str:
    cluster = inventory.cluster
    document = {
        "schema": 1,
        "cluster": cluster.name,
        "inventory": str(cluster.inventory),
        "endpoint": str(cluster.endpoint),
        "machines": [
            {
                "name": node.name,
                "role": node.role,
                "address": node.address,
                "ssh": _ssh(node, inventory),
                "variables": {
                    name: {"value": shown(name, value, inventory.secrets), **_origin(host.where(name))}
                    for name, value in host.connection.items()
                },
            }
            for host, node in inventory.machines
        ],
        "variables": {
            name: {"value": shown(name, value, inventory.secrets), **_origin(inventory.places.get(name))}
            for name, value in cluster.spec.model_dump(mode="json").items()
        },
        "left_out": list(cluster.left_out),
        "warnings": [
            {"text": warning.text, "file": str(warning.place.file), "line": warning.place.line or None}
            for warning in inventory.warnings
        ],
    }
    return json.dumps(document, indent=2, ensure_ascii=False)


def inventory_page(inventory: Inventory) -> RenderableType:
    cluster = inventory.cluster
    head = Text.assemble((cluster.name, "bold"), f"  {cluster.endpoint}  {Place(cluster.inventory)}")
    ways = {node.name: _ssh(node, inventory) for node in cluster.nodes}
    tables = (_machines_table(inventory, ways), _ways(ways), _variables(inventory), _defaults(inventory))
    return Group(head, *(each for table in tables for each in (Text(), table)))


def _machines_table(inventory: Inventory, ways: Mapping[str, dict[str, Any]]) -> Table:
    table = compact_table("machine", "role", "address", "ssh")
    for _, node in inventory.machines:
        way = ways[node.name]
        target = f"{way['user']}@{host_port(way['host'], way['port'])}"
        table.add_row(Text(node.name, "bold"), node.role.replace("_", " "), node.address, Text(target, overflow="fold"))
    return table


def _ways(ways: Mapping[str, dict[str, Any]]) -> Table:
    """How SSH gets to the machines, which is the same for most."""
    table = _folding_table("ssh", "value", "machines")
    rows: dict[str, Callable[[dict[str, Any]], str]] = {
        "through": lambda way: " ".join(way["jump_hosts"]) or "no jump host",
        "key": lambda way: _paths(way["key_files"]) or "those of the SSH agent",
        "known hosts": lambda way: _paths(way["known_hosts"]) or _paths(way["known_hosts"][:1]),
        "sudo": lambda way: "yes" if way["sudo"] else "no",
    }
    for title, text in rows.items():
        groups: dict[str, list[str]] = {}
        for machine, way in ways.items():
            groups.setdefault(text(way), []).append(machine)
        for value, machines in groups.items():
            table.add_row(title, value, _names(machines, len(ways)))
    return table


def _paths(paths: Iterable[str]) -> str:
    """Those that exist; the only one in any case, as it is the user's own."""
    paths = [*dict.fromkeys(paths)]
    found = [path for path in paths if len(paths) == 1 or Path(path).exists()]
    return " ".join(path.replace(f"{Path.home()}/", "~/", 1) for path in found)


def _variables(inventory: Inventory) -> Table:
    table = _folding_table("variable", "value", "from")
    folder, machines = inventory.cluster.inventory.parent, inventory.machines
    found: dict[tuple[str, str, Place], list[str]] = {}
    for host, _ in machines:
        for name, value in host.connection.items():
            text = _line(shown(name, value, inventory.secrets))
            found.setdefault((name, text, host.where(name)), []).append(host.name)
    for (name, text, place), names in sorted(found.items(), key=lambda item: item[0][0]):
        where = f"  {_names(names, len(machines))}" if len(names) < len(machines) else ""
        table.add_row(name, Text.assemble(text, (where, "dim")), _relative(place, folder))
    for name, value in inventory.cluster.spec.model_dump(mode="json").items():
        if name in inventory.places:
            table.add_row(name, _line(shown(name, value, inventory.secrets)), _relative(inventory.places[name], folder))
    return table


def _defaults(inventory: Inventory) -> Table:
    table = _folding_table("variable", "default")
    for name, value in inventory.cluster.spec.model_dump(mode="json").items():
        if name not in inventory.places:
            table.add_row(name, _line(value))
    return table


def _folding_table(*columns: str) -> Table:
    """A table with room for long values in its second column."""
    table = compact_table(*columns)
    table.columns[1].no_wrap, table.columns[1].overflow = False, "fold"
    return table


def _line(value: Any) -> str:
    """A value as YAML on one line; of a text with several lines, the first."""
    first, more, _ = value.partition("\n") if isinstance(value, str) else (value, "", "")
    return f"{scalar(first)}{' …' if more else ''}"


def _names(names: Iterable[str], of: int) -> str:
    names = [*names]
    return "all" if len(names) == of else " ".join(names) if len(names) <= 3 else f"{len(names)} machines"


def _relative(place: Place, folder: Path) -> str:
    return str(place).removeprefix(f"{Place(folder)}/")


def _origin(place: Place | None) -> dict[str, Any]:
    if place is None:
        return {"default": True, "file": None, "line": None}
    return {"default": False, "file": str(place.file), "line": place.line or None}


def _ssh(node: Node, inventory: Inventory) -> dict[str, Any]:
    """The way that SSH takes, with what its configuration adds to the inventory."""
    *jumps, last = route(node.ssh)
    way = {
        "host": last.host,
        "port": last.port,
        "user": last.user,
        "key_files": [str(path) for path in last.key_files],
        "jump_hosts": [f"{hop.user}@{hop}" for hop in jumps],
        "known_hosts": [str(path) for path in last.known_hosts],
        "sudo": node.ssh.become,
    }
    return dict(shown("ssh", way, inventory.secrets))

"""Format a resolved inventory as tables or JSON."""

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
    routes = {node.name: _ssh(node, inventory) for node in cluster.nodes}
    tables = (_hosts_table(inventory, routes), _ssh_table(routes), _variables(inventory), _defaults(inventory))
    return Group(head, *(part for table in tables for part in (Text(), table)))


def _hosts_table(inventory: Inventory, routes: Mapping[str, dict[str, Any]]) -> Table:
    table = compact_table("host", "role", "address", "ssh")
    for _, node in inventory.machines:
        ssh = routes[node.name]
        target = f"{ssh['user']}@{host_port(ssh['host'], ssh['port'])}"
        table.add_row(Text(node.name, "bold"), node.role.replace("_", " "), node.address, Text(target, overflow="fold"))
    return table


def _ssh_table(routes: Mapping[str, dict[str, Any]]) -> Table:
    """Show the SSH settings, grouping hosts that share a value."""
    table = _folding_table("ssh", "value", "hosts")
    rows: dict[str, Callable[[dict[str, Any]], str]] = {
        "jump hosts": lambda ssh: " ".join(ssh["jump_hosts"]) or "none",
        "key": lambda ssh: _paths(ssh["key_files"]) or "from the SSH agent",
        "known hosts": lambda ssh: _paths(ssh["known_hosts"]) or _paths(ssh["known_hosts"][:1]),
        "sudo": lambda ssh: "yes" if ssh["sudo"] else "no",
    }
    for title, text in rows.items():
        groups: dict[str, list[str]] = {}
        for machine, ssh in routes.items():
            groups.setdefault(text(ssh), []).append(machine)
        for value, machines in groups.items():
            table.add_row(title, value, _names(machines, len(routes)))
    return table


def _paths(paths: Iterable[str]) -> str:
    """List the paths that exist. A single path is always listed, because the user configured it."""
    paths = [*dict.fromkeys(paths)]
    existing = [path for path in paths if len(paths) == 1 or Path(path).exists()]
    return " ".join(path.replace(f"{Path.home()}/", "~/", 1) for path in existing)


def _variables(inventory: Inventory) -> Table:
    table = _folding_table("variable", "value", "from")
    directory, machines = inventory.cluster.inventory.parent, inventory.machines
    groups: dict[tuple[str, str, Place], list[str]] = {}
    for host, _ in machines:
        for name, value in host.connection.items():
            text = _line(shown(name, value, inventory.secrets))
            groups.setdefault((name, text, host.where(name)), []).append(host.name)
    for (name, text, place), names in sorted(groups.items(), key=lambda item: item[0][0]):
        where = f"  {_names(names, len(machines))}" if len(names) < len(machines) else ""
        table.add_row(name, Text.assemble(text, (where, "dim")), _relative(place, directory))
    for name, value in inventory.cluster.spec.model_dump(mode="json").items():
        if name in inventory.places:
            table.add_row(
                name, _line(shown(name, value, inventory.secrets)), _relative(inventory.places[name], directory)
            )
    return table


def _defaults(inventory: Inventory) -> Table:
    table = _folding_table("variable", "default")
    for name, value in inventory.cluster.spec.model_dump(mode="json").items():
        if name not in inventory.places:
            table.add_row(name, _line(value))
    return table


def _folding_table(*columns: str) -> Table:
    """Create a table that wraps long values in its second column."""
    table = compact_table(*columns)
    table.columns[1].no_wrap, table.columns[1].overflow = False, "fold"
    return table


def _line(value: Any) -> str:
    """Format a value as one line of YAML. Multiline text is cut after its first line."""
    first, more, _ = value.partition("\n") if isinstance(value, str) else (value, "", "")
    return f"{scalar(first)}{' …' if more else ''}"


def _names(names: Iterable[str], of: int) -> str:
    names = [*names]
    return "all" if len(names) == of else " ".join(names) if len(names) <= 3 else f"{len(names)} hosts"


def _relative(place: Place, directory: Path) -> str:
    return str(place).removeprefix(f"{Place(directory)}/")


def _origin(place: Place | None) -> dict[str, Any]:
    if place is None:
        return {"default": True, "file": None, "line": None}
    return {"default": False, "file": str(place.file), "line": place.line or None}


def _ssh(node: Node, inventory: Inventory) -> dict[str, Any]:
    """Return a node's effective SSH settings, from the inventory and the user's SSH configuration."""
    *jumps, last = route(node.ssh)
    settings = {
        "host": last.host,
        "port": last.port,
        "user": last.user,
        "key_files": [str(path) for path in last.key_files],
        "jump_hosts": [f"{hop.user}@{hop}" for hop in jumps],
        "known_hosts": [str(path) for path in last.known_hosts],
        "sudo": node.ssh.become,
    }
    return dict(shown("ssh", settings, inventory.secrets))

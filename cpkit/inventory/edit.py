"""Edit the hosts and variables of an inventory, and preserve everything else in its files."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from cpkit.errors import CpkitError, UsageError
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_draft, load_inventory
from cpkit.inventory.spec import Role
from cpkit.inventory.template import literal
from cpkit.paths import replace_file

_ONLY_ADDRESS = re.compile(r"(\s*[^:]+:\s*\{\s*ansible_host:\s*)[0-9.]+(\s*\}.*\s*)")


def read_text(path: Path) -> str:
    """Read a file without translating its line endings."""
    return path.read_bytes().decode()


def newline(text: str) -> str:
    """Return the line ending that a text uses."""
    return "\r\n" if "\r\n" in text else "\n"


def write_versions(hosts: Path, wanted: Mapping[str, str]) -> Path | None:
    """Set versions in group_vars/all.yml. If that has no effect, restore the file and return None."""
    path = hosts.parent / "group_vars" / "all.yml"
    if not path.is_file():
        return None
    before = read_text(path)
    text = before.replace("\r\n", "\n")
    for name, value in wanted.items():
        line = re.compile(rf"^{name}: *([\"']?)(?:auto|[0-9.]*)\1(?P<comment> *(#.*)?)$", re.MULTILINE)
        match = line.search(text)
        quote = match[1] if match and match[1] else "" if value.count(".") > 1 else '"'  # unquoted 1.36 is a number
        new = f"{name}: {quote}{value}{quote}"
        text = line.sub(rf"{new}\g<comment>", text) if match else f"{text.rstrip()}\n{new}\n"
    replace_file(path, text.replace("\n", newline(before)))
    with suppress(CpkitError):
        spec = load_inventory(hosts).spec
        if all(getattr(spec, name) == value for name, value in wanted.items()):
            return path
    replace_file(path, before)
    return None


def write_signer(hosts: Path, key: str) -> Path | None:
    """Set backup_signers in group_vars/all.yml. If that has no effect, restore the file and return None."""
    path = hosts.parent / "group_vars" / "all.yml"
    if not path.is_file():
        return None
    before = read_text(path)
    more = f"\n\n# Signs the backups of this cluster.\nbackup_signers: {literal([key])}\n"
    replace_file(path, before.rstrip() + more.replace("\n", newline(before)))
    with suppress(CpkitError):
        if load_inventory(hosts).spec.backup_signers == (key,):
            return path
    replace_file(path, before)
    return None


def with_nodes(hosts: Path, nodes: Mapping[str, str], group: Role = "control_plane") -> tuple[str, Cluster]:
    """Return the text of a hosts file with more nodes in a group, and the cluster that it describes."""
    lines = read_text(hosts).splitlines()
    if empty := _empty_group(lines, group):
        lines[empty], indent = lines[empty].replace(": {}", ":"), f"{_indent(lines[empty])}  "
        at = empty + 1
    else:
        last = max(_host_lines(hosts, group=group, below=False).values(), key=lambda span: span.stop)
        at, indent = last.stop, _indent(lines[last.start])
    lines[at:at] = [f"{indent}{literal(name)}: {{ansible_host: {literal(address)}}}" for name, address in nodes.items()]
    return _checked(hosts, lines)


def _indent(line: str) -> str:
    return line[: len(line) - len(line.lstrip())]


def _empty_group(lines: Sequence[str], group: Role) -> int:
    """Return the index of a group's line `hosts: {}`, or 0 if the group has hosts."""
    begin = next((number for number, line in enumerate(lines) if line.strip() == f"{group}:"), -1)
    return begin + 1 if begin >= 0 and lines[begin + 1 : begin + 2] and lines[begin + 1].strip() == "hosts: {}" else 0


def with_address(hosts: Path, name: str, address: str, group: Role = "control_plane") -> tuple[str, Cluster]:
    """Return the text of a hosts file with a node's new address, and the cluster that it describes."""
    lines = read_text(hosts).splitlines()
    span = _host_lines(hosts, name, group=group)[name]
    match = _ONLY_ADDRESS.fullmatch(lines[span.start])
    if not match or len(span) > 1:
        raise UsageError(
            f"cpkit cannot edit {name} in {hosts}, because it has variables other than its address",
            hint=f"Set the new address there, then run: cpkit node replace {name}",
        )
    lines[span.start] = f"{match[1]}{literal(address)}{match[2]}"
    return _checked(hosts, lines)


def without_nodes(hosts: Path, names: frozenset[str], group: Role = "control_plane") -> str:
    """Return the text of a hosts file without some of its nodes."""
    lines = read_text(hosts).splitlines()
    spans = _host_lines(hosts, *names, group=group)
    removed = {line for name in names for line in spans[name]}
    if names and names == spans.keys():  # the group becomes empty
        above = next(number for number in range(min(removed) - 1, -1, -1) if lines[number].strip().startswith("hosts:"))
        lines[above] = lines[above].replace("hosts:", "hosts: {}", 1)
    return _checked(hosts, [line for number, line in enumerate(lines) if number not in removed])[0]


def write_hosts(hosts: Path, text: str) -> Cluster:
    """Replace a hosts file atomically, and return the cluster that it describes."""
    replace_file(hosts, text)
    return load_inventory(hosts)


def _checked(hosts: Path, lines: list[str]) -> tuple[str, Cluster]:
    text = newline(read_text(hosts)).join([*lines, ""])
    draft = hosts.with_name(f".draft.{hosts.name}")
    try:
        replace_file(draft, text, mode=0o600)
        return text, replace(load_draft(draft, hint="Nothing was changed."), inventory=hosts)
    finally:
        draft.unlink(missing_ok=True)


def _host_lines(hosts: Path, *names: str, group: Role = "control_plane", below: bool = True) -> dict[str, range]:
    """Find the lines of each host in a group or its child groups. Raise UsageError if hosts share a line."""
    text = read_text(hosts)
    lines = text.splitlines()
    spans = {}
    with suppress(YAMLError, LookupError, TypeError, AttributeError):
        for mapping in _hosts_of(YAML().load(text), group, below=below):
            for name in () if mapping.fa.flow_style() else mapping:
                start, column = mapping.lc.key(name)
                stop = start + 1
                while stop < len(lines) and lines[stop][: column + 1].isspace():
                    stop += 1
                spans[name] = range(start, stop)
    if not spans or set(names) - set(spans):
        raise UsageError(
            f"cpkit cannot edit the group {group} in {hosts}: its hosts are not listed one per line"
            + ("" if below else " directly below it"),
            hint=f"Write each host as `NAME: {{ansible_host: ADDRESS}}` below `{group}:` and `hosts:`.",
        )
    return spans


def _hosts_of(groups: Any, group: str, *, below: bool, inside: bool = False) -> Iterator[Any]:
    """Yield the `hosts` mappings of a group, anywhere in the file. `below` includes its child groups."""
    for name, body in groups.items():
        if body:
            ours = name == group or (below and inside)
            if ours and body.get("hosts"):
                yield body["hosts"]
            yield from _hosts_of(body.get("children") or {}, group, below=below, inside=ours)

"""Write the inventory of a new cluster."""

import io
import json
import textwrap
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.representer import SafeRepresenter

from cpkit.errors import UsageError
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_draft, require_odd_control_plane
from cpkit.inventory.schema import hosts_schema, variables_schema
from cpkit.inventory.secrets import may_be_template
from cpkit.inventory.spec import OF_NEW_CLUSTERS, ClusterSpec, ConnectionSpec, section_of
from cpkit.versions import AUTO, version_table

WIDTH = 100
_SUGGESTIONS = {
    "ansible_user": "admin",
    "ansible_ssh_private_key_file": "~/.ssh/id_ed25519",
    "ansible_ssh_common_args": (
        "-o ProxyJump=admin@bastion.example.org -o UserKnownHostsFile={{ inventory_dir }}/known_hosts"
    ),
}

CONNECTION = {name: field.description or "" for name, field in ConnectionSpec.model_fields.items()}

Machines = tuple[tuple[str, str], ...]  # names and addresses


def hosts_yml(
    name: str, control_plane: Machines, load_balancers: Machines, workers: Machines, inside: Mapping[str, str]
) -> str:
    """The text of hosts.yml; `inside` has the addresses for other nodes, where SSH needs another one."""
    return f"""\
# yaml-language-server: $schema=.schema/hosts.json
# Hosts of the cluster {scalar(name)}. Cluster variables are in group_vars/all.yml.
#
# ansible_host: {CONNECTION["ansible_host"]}
# node_address: {CONNECTION["node_address"]}
---
all:
  children:
    # Use 1, 3, 5, or 7 hosts. All are equal, and their order does not matter.
    control_plane:
{_hosts(control_plane, inside)}
    # These hosts share the endpoint's virtual IP (VIP). Use two for high availability.
    # To use your own load balancer as the endpoint, set `hosts: {{}}`.
    load_balancer:
{_hosts(load_balancers, inside)}
    # Workers run your workloads. Without workers, Pods must tolerate the control-plane taint,
    # unless the cluster has only one node.
    worker:
{_hosts(workers, inside)}
"""


def all_yml(name: str, values: Mapping[str, Any]) -> str:
    """The text of group_vars/all.yml: the values given, and every other variable's default as a comment."""
    parts = [
        f"""\
# yaml-language-server: $schema=../.schema/variables.json
# Variables of the cluster {scalar(name)}. Commented-out variables show their defaults,
# except in the SSH section, where they are examples.
# Start the names of your own variables with x_ or ansible_. Other unknown names are rejected.
---""",
        "# --- SSH ---",
        *(_variable(variable, CONNECTION[variable], values, default) for variable, default in _SUGGESTIONS.items()),
    ]
    title = ""
    for variable, schema in variables_schema()["properties"].items():
        if variable not in ClusterSpec.model_fields:
            continue
        if section_of(variable).title != title:
            title = section_of(variable).title
            parts.append(f"# --- {title} ---")
        examples = [f"# Example: {scalar(example)}" for example in schema.get("examples", [])]
        parts.append(_variable(variable, _meaning(schema), values, schema.get("default"), examples))
    return "\n\n".join(parts).replace("---\n\n# --- SSH", "---\n# --- SSH") + "\n"


class _LiteralRepresenter(SafeRepresenter):
    def represent_data(self, data: Any) -> Any:
        # Other strings get no tag, because Ansible reads `!unsafe "3"` as a number.
        if isinstance(data, str) and may_be_template(data):
            return self.represent_scalar("!unsafe", data, style='"')
        return super().represent_data(data)

    def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002 - each line would number its anchors from 1
        return True


def literal(value: Any) -> str:
    """Write a value on one line of YAML so that Ansible never evaluates it, keys included."""
    return scalar(value, _LiteralRepresenter)


def scalar(value: Any, representer: type[SafeRepresenter] = SafeRepresenter) -> str:
    """Write a value on one line of YAML. Templates in it stay templates; `literal` is for text from outside."""
    yaml = YAML(typ="safe", pure=True)
    yaml.Representer = representer
    yaml.version = "1.1"  # to Ansible, `yes` is a boolean
    yaml.default_flow_style = True
    yaml.width = 1 << 20
    yaml.allow_unicode = False
    text = io.StringIO()
    yaml.dump({"x": value}, text)
    return text.getvalue().partition("{x: ")[2].rpartition("}")[0]


def _hosts(machines: Machines, inside: Mapping[str, str]) -> str:
    also = {name: f", node_address: {literal(address)}" for name, address in inside.items()}
    lines = [
        f"        {literal(name)}: {{ansible_host: {literal(address)}{also.get(name, '')}}}"
        for name, address in machines
    ]
    return "\n".join(["      hosts:", *lines]) if lines else "      hosts: {}"


def _variable(name: str, meaning: str, values: Mapping[str, Any], default: Any, examples: Iterable[str] = ()) -> str:
    text = textwrap.fill(meaning, WIDTH, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
    line = _assignment(name, values[name]) if name in values else f"# {name}: {scalar(default)}"
    return "\n".join([text, *examples, line])


def _assignment(name: str, value: Any) -> str:
    """A variable with its value, and a mapping with a line for each key."""
    if name in _SUGGESTIONS:  # the user's own SSH settings, which may refer to inventory_dir
        return f"{name}: {scalar(value)}"
    if not (isinstance(value, dict) and value):
        return f"{name}: {literal(value)}"
    return "\n".join([f"{name}:", *(f"  {literal(key)}: {literal(item)}" for key, item in value.items())])


def _meaning(schema: Mapping[str, Any]) -> str:
    said = [schema["description"]]
    if "enum" in schema:
        said.append(f"Allowed values: {', '.join(schema['enum'])}.")
    if "minimum" in schema:
        said.append(f"Range: {schema['minimum']} to {schema['maximum']}.")
    return " ".join(said)


@dataclass(frozen=True)
class InitRequest:
    """What `cpkit init` was asked for."""

    target: str  # a name under ./inventories, or a directory
    control_plane: Machines
    load_balancers: Machines
    endpoint: str
    workers: Machines = ()
    user: str = ""
    key: str = ""
    kubernetes_version: str = ""  # the table's default when empty; a minor means its patch in the table
    inside: Mapping[str, str] = field(default_factory=dict)  # where other nodes reach machines, if not where SSH does
    found: Mapping[str, Any] = field(default_factory=dict)  # variables of a cluster that runs already

    @property
    def directory(self) -> Path:
        """Where the inventory goes."""
        path = Path(self.target).expanduser()
        return path if "/" in self.target or self.target in {".", "..", "~"} else Path("inventories") / path


def require_free(request: InitRequest) -> None:
    """Refuse a place where something is."""
    directory = request.directory
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UsageError(f"{directory} already exists; not overwritten", hint="Choose another name, or edit its files.")


def create_inventory(request: InitRequest) -> Path:
    """Write a new inventory and return its directory; an existing one is never touched."""
    directory = request.directory.absolute()
    if not request.found:
        require_odd_control_plane(len(request.control_plane))
    require_free(request)
    made: list[Path] = []
    try:
        for name, text in inventory_files(request).items():
            _write(directory / name, text, made)
        load_draft(directory, hint="Nothing was written.")
    except BaseException:
        for path in reversed(made):
            with suppress(OSError):  # somebody else may have put a file into a new folder, or removed one
                path.rmdir() if path.is_dir() else path.unlink()
        raise
    return request.directory


def draft_inventory(request: InitRequest) -> Cluster:
    """The cluster that an inventory would describe; UsageError if it would not be valid. Nothing stays on disk."""
    with TemporaryDirectory() as folder:
        for name, text in inventory_files(request).items():
            _write(Path(folder, name), text, [])
        return load_draft(Path(folder), hint="Nothing was written.")


def inventory_files(request: InitRequest) -> dict[str, str]:
    """Return the text of each file of a new inventory, by its relative path."""
    name = request.directory.absolute().name
    values = {
        "ansible_user": request.user,
        "ansible_ssh_private_key_file": _tilde(request.key),
        "cluster_name": name,
        "cluster_endpoint": request.endpoint,
        "cluster_kubernetes_version": str(version_table().meant(request.kubernetes_version)),
        "cluster_etcd_version": AUTO,
        **(request.found or OF_NEW_CLUSTERS),
    }
    machines = request.control_plane, request.load_balancers, request.workers
    return {
        "hosts.yml": hosts_yml(name, *machines, request.inside),
        "group_vars/all.yml": all_yml(name, {key: value for key, value in values.items() if value != ""}),
        ".schema/hosts.json": json.dumps(hosts_schema(), indent=2) + "\n",
        ".schema/variables.json": json.dumps(variables_schema(), indent=2) + "\n",
    }


def _write(path: Path, text: str, made: list[Path]) -> None:
    """Write a new file with the folders that it needs, and note each of them as made."""
    for folder in reversed([folder for folder in path.parents if not folder.exists()]):
        folder.mkdir()
        made.append(folder)
    with path.open("x", encoding="utf-8") as file:
        made.append(path)
        file.write(text)


def _tilde(path: str) -> str:
    home = str(Path.home())
    return f"~{path.removeprefix(home)}" if path.startswith(f"{home}/") else path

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
    name: str, control_plane: Machines, load_balancers: Machines, workers: Machines, node_addresses: Mapping[str, str]
) -> str:
    """Return the text of hosts.yml. `node_addresses` has those that differ from the SSH address."""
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
{_hosts(control_plane, node_addresses)}
    # These hosts share the endpoint's virtual IP (VIP). Use two for high availability.
    # To use your own load balancer as the endpoint, set `hosts: {{}}`.
    load_balancer:
{_hosts(load_balancers, node_addresses)}
    # Workers run your workloads. Without workers, Pods must tolerate the control-plane taint,
    # unless the cluster has only one node.
    worker:
{_hosts(workers, node_addresses)}
"""


def all_yml(name: str, values: Mapping[str, Any]) -> str:
    """Return the text of group_vars/all.yml: these values, and every other variable's default as a comment."""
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
        parts.append(_variable(variable, _description(schema), values, schema.get("default"), examples))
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


def _hosts(machines: Machines, node_addresses: Mapping[str, str]) -> str:
    extra = {name: f", node_address: {literal(address)}" for name, address in node_addresses.items()}
    lines = [
        f"        {literal(name)}: {{ansible_host: {literal(address)}{extra.get(name, '')}}}"
        for name, address in machines
    ]
    return "\n".join(["      hosts:", *lines]) if lines else "      hosts: {}"


def _variable(name: str, comment: str, values: Mapping[str, Any], default: Any, examples: Iterable[str] = ()) -> str:
    text = textwrap.fill(comment, WIDTH, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
    line = _assignment(name, values[name]) if name in values else f"# {name}: {scalar(default)}"
    return "\n".join([text, *examples, line])


def _assignment(name: str, value: Any) -> str:
    """Write a variable with its value. A mapping gets one line per key."""
    if name in _SUGGESTIONS:  # the user's own SSH settings, which may refer to inventory_dir
        return f"{name}: {scalar(value)}"
    if not (isinstance(value, dict) and value):
        return f"{name}: {literal(value)}"
    return "\n".join([f"{name}:", *(f"  {literal(key)}: {literal(item)}" for key, item in value.items())])


def _description(schema: Mapping[str, Any]) -> str:
    sentences = [schema["description"]]
    if "enum" in schema:
        sentences.append(f"Allowed values: {', '.join(schema['enum'])}.")
    if "minimum" in schema:
        sentences.append(f"Range: {schema['minimum']} to {schema['maximum']}.")
    return " ".join(sentences)


@dataclass(frozen=True)
class InitRequest:
    """The options of `cpkit init`, or the inventory that `cpkit adopt` discovered."""

    target: str  # a name under ./inventories, or a directory
    control_plane: Machines
    load_balancers: Machines
    endpoint: str
    workers: Machines = ()
    user: str = ""
    key: str = ""
    kubernetes_version: str = ""  # empty selects the default; a minor version selects its supported patch
    node_addresses: Mapping[str, str] = field(default_factory=dict)  # those that differ from the SSH address
    adopted: Mapping[str, Any] = field(default_factory=dict)  # the variables of an existing cluster

    @property
    def directory(self) -> Path:
        """The directory of the new inventory."""
        path = Path(self.target).expanduser()
        return path if "/" in self.target or self.target in {".", "..", "~"} else Path("inventories") / path


def require_free(request: InitRequest) -> None:
    """Refuse to write to anything but a new or empty directory."""
    directory = request.directory
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UsageError(f"{directory} already exists; not overwritten", hint="Choose another name, or edit its files.")


def create_inventory(request: InitRequest) -> Path:
    """Write a new inventory and return its directory. An existing one is never changed."""
    directory = request.directory.absolute()
    if not request.adopted:
        require_odd_control_plane(len(request.control_plane))
    require_free(request)
    created: list[Path] = []
    try:
        for name, text in inventory_files(request).items():
            _write(directory / name, text, created)
        load_draft(directory, hint="Nothing was written.")
    except BaseException:
        for path in reversed(created):
            with suppress(OSError):  # another process may have added or removed a file
                path.rmdir() if path.is_dir() else path.unlink()
        raise
    return request.directory


def draft_inventory(request: InitRequest) -> Cluster:
    """Return the cluster that an inventory would describe, or raise UsageError. No files are left behind."""
    with TemporaryDirectory() as directory:
        for name, text in inventory_files(request).items():
            _write(Path(directory, name), text, [])
        return load_draft(Path(directory), hint="Nothing was written.")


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
        **(request.adopted or OF_NEW_CLUSTERS),
    }
    machines = request.control_plane, request.load_balancers, request.workers
    return {
        "hosts.yml": hosts_yml(name, *machines, request.node_addresses),
        "group_vars/all.yml": all_yml(name, {key: value for key, value in values.items() if value != ""}),
        ".schema/hosts.json": json.dumps(hosts_schema(), indent=2) + "\n",
        ".schema/variables.json": json.dumps(variables_schema(), indent=2) + "\n",
    }


def _write(path: Path, text: str, created: list[Path]) -> None:
    """Write a new file and its parent directories, and record each path in `created`."""
    for directory in reversed([directory for directory in path.parents if not directory.exists()]):
        directory.mkdir()
        created.append(directory)
    with path.open("x", encoding="utf-8") as file:
        created.append(path)
        file.write(text)


def _tilde(path: str) -> str:
    home = str(Path.home())
    return f"~{path.removeprefix(home)}" if path.startswith(f"{home}/") else path

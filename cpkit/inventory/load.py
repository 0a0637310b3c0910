"""Load and validate an inventory. Errors include the file and line."""

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from threading import Lock
from typing import Any

from cpkit.errors import UsageError, visible
from cpkit.inventory.checks import build_node, build_spec, check_addresses, check_hosts, check_unique
from cpkit.inventory.cluster import Cluster, Endpoint, Node
from cpkit.inventory.find import find_hosts_file
from cpkit.inventory.hosts import Host, Place, Problem
from cpkit.inventory.reader import ansible_settings, read_hosts
from cpkit.inventory.secrets import redact
from cpkit.inventory.spec import PASSWORDS, ROLES
from cpkit.inventory.validators import parse_endpoint
from cpkit.inventory.vault import vault_ids

_ANSIBLE = Lock()  # Ansible's plugin loaders are not thread-safe, and gates run in threads


class InvalidInventory(UsageError):
    """An inventory is invalid. No host was contacted."""

    def __init__(self, source: Path, problems: Iterable[Problem]) -> None:
        self.problems = tuple(sorted(set(problems)))
        count = "1 problem" if len(self.problems) == 1 else f"{len(self.problems)} problems"
        lines = "".join(f"\n  {problem}" for problem in self.problems)
        super().__init__(
            f"{count} in the inventory {Place(source)}:{lines}",
            hint="No host was contacted. To list all variables and their defaults, run: cpkit schema",
        )


@dataclass(frozen=True)
class Inventory:
    """A cluster, with the places in the inventory that define it."""

    cluster: Cluster
    hosts: tuple[Host, ...]
    places: Mapping[str, Place]  # where each cluster variable is set
    secrets: frozenset[str] = field(repr=False)  # decrypted Ansible Vault values
    warnings: tuple[Problem, ...] = ()

    @property
    def machines(self) -> list[tuple[Host, Node]]:
        """All hosts, control plane first, each as written and as validated."""
        hosts = {host.name: host for host in self.hosts}
        return [(hosts[node.name], node) for node in self.cluster.nodes]


def load_inventory(path_or_name: str | Path) -> Cluster:
    """Read and validate an inventory. InvalidInventory lists every problem with its file and line."""
    return read_inventory(path_or_name).cluster


def read_inventory(path_or_name: str | Path) -> Inventory:
    """Read and validate an inventory, print its warnings, and keep the origin of each value."""
    inventory = read_quietly(path_or_name)
    for warning in inventory.warnings:
        _print_once(warning)
    return inventory


@cache
def _print_once(warning: Problem) -> None:
    sys.stderr.write(visible(f"Warning: {warning}.\n"))


def read_quietly(path_or_name: str | Path) -> Inventory:
    """Read and validate an inventory without printing its warnings."""
    path = find_hosts_file(path_or_name)
    problems: list[Problem] = []
    secrets: set[str] = set()

    def redacted(reports: Iterable[Problem]) -> tuple[Problem, ...]:
        return tuple(Problem(report.place, redact(report.text, secrets)) for report in sorted({*reports}))

    def require_valid() -> None:
        if problems:
            raise InvalidInventory(path, redacted(problems))

    with _ANSIBLE, ansible_settings():
        hosts, left_out = read_hosts(path, problems, secrets)
    require_valid()
    check_hosts(path, hosts, left_out, problems)
    if not any(host.role == "control_plane" for host in hosts):  # the other checks need a control plane
        require_valid()
    nodes = [node for host in hosts if (node := build_node(host, problems))]
    check_unique(nodes, hosts, problems)
    spec, places = build_spec(path, hosts, problems)
    require_valid()
    assert spec  # noqa: S101 - otherwise there are problems
    by_role = {role: tuple(node for node in nodes if node.role == role) for role in ROLES}
    cluster = Cluster(
        path,
        spec,
        control_plane=by_role["control_plane"],
        load_balancers=by_role["load_balancer"],
        workers=by_role["worker"],
        endpoint=Endpoint(*parse_endpoint(spec.cluster_endpoint)),
        left_out=tuple(left_out),
        vault_ids=vault_ids() if secrets else (),
    )
    if spec.layout.managed:  # an adopted cluster's addresses cannot be chosen
        check_addresses(cluster, hosts[0].where, problems)
    require_valid()
    warnings = redacted(warning for host in hosts for warning in host.warnings)
    return Inventory(cluster, tuple(hosts), places, frozenset(secrets), warnings)


@cache
def read_once(hosts_file: str) -> Inventory:
    """Read an inventory for the vars plugin, which Ansible calls for every host and task."""
    return read_inventory(hosts_file)


@cache
def role_variables(hosts_file: str) -> dict[str, dict[str, Any]]:
    """Return the validated variables that roles receive for each host, without the sudo password."""
    inventory = read_once(hosts_file)
    spec = inventory.cluster.spec.model_dump(mode="json")
    variables = {}
    for host, node in inventory.machines:
        connection = {name: value for name, value in host.connection.items() if name not in PASSWORDS}
        variables[host.name] = spec | connection | {"node_address": node.address}
    return variables


def load_draft(path: Path, hint: str) -> Cluster:
    """Load an inventory that cpkit wrote. Errors omit line numbers, because the user never sees the draft."""
    try:
        return read_quietly(path).cluster
    except InvalidInventory as error:
        lines = "".join(f"\n  {text}" for text in dict.fromkeys(problem.text for problem in error.problems))
        raise UsageError(f"the inventory would not be valid:{lines}", hint=hint) from error


def require_odd_control_plane(count: int) -> None:
    """Reject an even number of control-plane nodes for a new cluster. A running one may have it temporarily."""
    if count and count % 2 == 0:
        raise UsageError(
            f"{count} control-plane nodes are no safer than {count - 1}: etcd quorum needs {count // 2 + 1} of them",
            hint="Use 1, 3, 5, or 7. To resize a running cluster, use cpkit node add or cpkit node remove.",
        )

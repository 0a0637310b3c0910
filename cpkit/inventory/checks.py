"""Validate the hosts and variables that were read, and build the nodes and the spec from them."""

from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address
from itertools import combinations
from operator import attrgetter
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from cpkit.compat import knows_variable
from cpkit.inventory.cluster import Cluster, Node, SshTarget
from cpkit.inventory.connection import override_settings, ssh_options
from cpkit.inventory.explain import did_you_mean, explain
from cpkit.inventory.hosts import Host, Place, Problem, origin
from cpkit.inventory.reader import READ
from cpkit.inventory.secrets import LOGINS, is_secret
from cpkit.inventory.spec import PASSWORDS, ClusterSpec, ConnectionSpec, section_of
from cpkit.inventory.validators import is_address, node_name
from cpkit.layout.network import host_port

MAX_NODES = 7
USERS_OWN = ("ansible_", "x_")
_KEYS_ONLY = "cpkit supports SSH keys only; use ansible_ssh_private_key_file or an SSH agent"
# Variables that Ansible supports, but cpkit's own SSH connections do not.
_NOT_READ = {
    "ansible_ssh_host": "use ansible_host",
    "ansible_ssh_port": "use ansible_port",
    "ansible_ssh_user": "use ansible_user",
    "ansible_private_key_file": "use ansible_ssh_private_key_file",
    "ansible_password": _KEYS_ONLY,
    "ansible_ssh_pass": _KEYS_ONLY,
    "ansible_ssh_password": _KEYS_ONLY,
}


def check_hosts(path: Path, hosts: list[Host], left_out: Mapping[str, str], problems: list[Problem]) -> None:
    """Check the number, names, and groups of the hosts, and reject unknown variables."""
    control_plane = [host for host in hosts if host.role == "control_plane"]
    if not control_plane:
        existing = ", ".join(sorted({*left_out.values(), *(host.role for host in hosts)}))
        text = f"group 'control_plane' has no hosts{existing and f' (groups: {existing})'}; it needs 1, 3, 5, or 7"
        problems.append(Problem(Place(path), text))
    elif len(control_plane) > MAX_NODES:
        text = f"group 'control_plane' has {len(control_plane)} hosts; use 1, 3, 5, or 7, as etcd slows down beyond 7"
        problems.append(Problem(control_plane[MAX_NODES].place, text))
    for host in hosts:
        try:
            node_name(host.name)
        except ValueError as error:
            problems.append(Problem(host.place, str(error)))
        groups = {other.role for other in hosts if other.name == host.name}
        if host.role == "load_balancer" and len(groups) > 1:
            text = f"{host.name} is in two groups; a load balancer needs a dedicated host"
            problems.append(Problem(host.place, text))
        elif host.role == "worker" and "control_plane" in groups:
            text = f"{host.name} is in two groups; control-plane nodes already run a kubelet"
            problems.append(Problem(host.place, text))
        problems += _unknown_variables(host)


def _unknown_variables(host: Host) -> Iterator[Problem]:
    passwords = {origin(key) for key in host.written if is_secret(key)}
    for key, value in host.written.items():
        place = origin(key)  # Ansible's magic variables have no origin
        if place and key in _NOT_READ:
            yield Problem(place, f"{key} is not supported; {_NOT_READ[key]}")
        elif not place or key in READ or str(key).startswith(USERS_OWN) or knows_variable(str(key)):
            continue
        elif value is None and place in passwords:  # in {…}, the rest of a password becomes a key
            yield Problem(place, "has a key without a value; if a password contains a comma, put it in quotes")
        else:
            yield Problem(place, f"unknown variable '{key}'{_instead(host, key)}")


def _instead(host: Host, name: Any) -> str:
    """Suggest a replacement for an unknown variable. Other tools have their own names for node_address."""
    own = "your own variables must start with x_"
    if is_address(host.written.get(name)):
        own = f"use node_address for the address at which other nodes reach {host.name}"
    return did_you_mean(str(name), READ, otherwise=f"; {own}")


def build_node(host: Host, problems: list[Problem]) -> Node | None:
    override_settings(host)
    _strip_passwords(host)
    values = {name: value for name, value in host.values.items() if value is not None}
    values = {name: value for name, value in values.items() if name in ConnectionSpec.model_fields}
    try:
        connection = ConnectionSpec.model_validate(values)
    except ValidationError as error:
        explain(error, host.where, problems)
        return None
    host.values.update(connection.model_dump(exclude_unset=True))
    address = connection.node_address or connection.ansible_host
    if not is_address(address):
        name = "node_address" if connection.node_address else "ansible_host"
        text = f"{host.name} has no IPv4 address; set ansible_host"
        if is_address(host.name):
            text = f"{host.name} needs a name, for example cp1: {{ansible_host: {host.name}}}"
        if address:
            text = f"{name} {address!r} is not an IPv4 address; set node_address to the address that other nodes use"
        problems.append(Problem(host.where(name), text))
    if connection.ansible_host.startswith("-"):  # Ansible passes it to ssh without `--`
        problems.append(Problem(host.where("ansible_host"), "ansible_host must not start with a dash"))
    jump, options = ssh_options(host, problems)
    ssh = SshTarget(
        host=connection.ansible_host or host.name,
        port=connection.ansible_port,
        user=connection.ansible_user,
        key_file=Path(key).expanduser() if (key := connection.ansible_ssh_private_key_file) else None,
        proxy_jump=jump,
        options=options,
        become=connection.ansible_become,
        become_password=connection.ansible_become_password or connection.ansible_become_pass,
    )
    return Node(name=host.name, address=address, role=host.role, ssh=ssh)


def _strip_passwords(host: Host) -> None:
    """Drop the newline that `|` or echo leaves after a password; sudo would pass it to the command's stdin."""
    logins = host.values.get(LOGINS)
    entries = [(name, host.values, name) for name in PASSWORDS]
    entries += [(LOGINS, login, "password") for login in (logins.values() if isinstance(logins, dict) else ())]
    for name, mapping, key in entries:
        if isinstance(mapping, dict) and isinstance(mapping.get(key), str) and mapping[key].endswith("\n"):
            mapping[key] = mapping[key].rstrip("\r\n")
            host.warn(name, f"the newline after a password in {name} is ignored")


def build_spec(path: Path, hosts: list[Host], problems: list[Problem]) -> tuple[ClusterSpec | None, dict[str, Place]]:
    """Validate the cluster variables. Each must have the same value on all hosts that it applies to."""
    values: dict[str, Any] = {}
    owners: dict[str, Host] = {}
    everywhere = path.parent / "group_vars" / "all.yml"
    for name in ClusterSpec.model_fields:
        concerned = [host for host in hosts if host.role in section_of(name).hosts]
        owner = next((host for host in concerned if name in host.values), None)
        if owner is None:
            continue
        owners[name], values[name] = owner, owner.values[name]
        for host in concerned:
            if host.values.get(name) != values[name] or name not in host.values:
                text = f"{name} differs between {owner.name} and {host.name}"
                # Report the override, not the value that is set for all hosts.
                for_all = owner.where(name).file.is_relative_to(path.parent / "group_vars" / "all")
                place = host.where(name) if for_all or owner.where(name).file == everywhere else owner.where(name)
                problems.append(Problem(place, f"{text}; set it once for the whole cluster, in group_vars/all.yml"))
                break

    missing = Place(everywhere if everywhere.is_file() else path)

    def where(name: str, *inside: str | int) -> Place:
        return owners[name].where(name, *inside) if name in owners else missing

    try:
        return ClusterSpec.model_validate(values), {name: host.where(name) for name, host in owners.items()}
    except ValidationError as error:
        explain(error, where, problems)
    return None, {}


def check_addresses(cluster: Cluster, where: Callable[..., Place], problems: list[Problem]) -> None:
    """Check for conflicts between the hosts' addresses, the endpoint, and the CIDRs."""

    def add(name: str, text: str) -> None:
        problems.append(Problem(where(name), text))

    endpoint, several = cluster.endpoint, len(cluster.control_plane) > 1
    taken = next((node.name for node in cluster.nodes if endpoint.host in {node.address, node.name}), None)
    has_address = is_address(endpoint.host)
    if cluster.load_balancers and not has_address:
        add("cluster_endpoint", f"cluster_endpoint {endpoint.host!r} must be an IPv4 address, the load balancers' VIP")
    elif cluster.load_balancers and taken:
        text = f"cluster_endpoint {endpoint.host} is {taken} itself"
        add("cluster_endpoint", f"{text}; the load balancers need an unused address as their VIP")
    elif taken and several:
        text = f"cluster_endpoint {endpoint.host} is {taken} itself, so the API would be down whenever that node is"
        add("cluster_endpoint", f"{text}; use your load balancer's address, or add hosts to group 'load_balancer'")
    elif taken and endpoint.port != cluster.api_port:
        text = f"cluster_endpoint has port {endpoint.port}, but {taken} serves the API on port {cluster.api_port}"
        add("cluster_endpoint", text)
    nodes, room = len(cluster.control_plane + cluster.workers), 2 ** (24 - cluster.spec.cluster_pod_cidr.prefixlen)
    if nodes > room:
        text = f"cluster_pod_cidr {cluster.spec.cluster_pod_cidr} has room for {room} of the {nodes} nodes"
        add("cluster_pod_cidr", f"{text}: each node needs a /24")
    machines = {node.name: node.address for node in cluster.nodes}
    machines |= {"cluster_endpoint": endpoint.host} if has_address else {}
    for name in ("cluster_service_cidr", "cluster_pod_cidr"):
        network = getattr(cluster.spec, name)
        inside = [f"{owner} ({address})" for owner, address in machines.items() if IPv4Address(address) in network]
        if inside:
            add(name, f"{name} {network} contains {', '.join(inside)}; choose an unused network")


def check_unique(nodes: list[Node], hosts: list[Host], problems: list[Problem]) -> None:
    places = {host.name: host.place for host in hosts}
    route = attrgetter("ssh.host", "ssh.port", "ssh.proxy_jump")
    for first, second in combinations(nodes, 2):
        if first.name == second.name or not first.address:
            continue
        text = f"{first.name} and {second.name}"
        if first.address == second.address:
            problems.append(Problem(places[second.name], f"{text} have the same address {first.address}"))
        elif route(first) == route(second):
            where = host_port(first.ssh.host, first.ssh.port)
            text = f"{text} have the same ansible_host and ansible_port, {where}"
            problems.append(Problem(places[second.name], text))

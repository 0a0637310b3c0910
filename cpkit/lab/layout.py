"""A lab's host names, addresses and inventory."""

import json
import re
import shutil
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Literal

from cpkit.errors import CpkitError, UsageError
from cpkit.paths import replace_file, state_dir
from cpkit.ssh_keys import new_ssh_key, public_ssh_key
from cpkit.versions import version_table

DEFAULT_LAB = "lab"
RESERVED_NUMBERS = {"lab": 0, "lab5": 5}  # fixed networks for the labs whose inventories are in the repository
SSH_USER = "admin"
KEY_NAME = "id_ed25519"
MachineRole = Literal["control_plane", "load_balancer", "worker", "spare"]


@dataclass(frozen=True)
class Machine:
    """One lab host."""

    name: str
    role: MachineRole
    address: str

    @property
    def mac(self) -> str:
        """A fixed MAC address. After a change, neighbors would use their stale ARP entries for several seconds."""
        return "02:cb:" + ":".join(f"{octet:02x}" for octet in IPv4Address(self.address).packed)


@dataclass(frozen=True)
class Sizes:
    """The options of `cpkit lab up`. None keeps the lab's current value, or the default for a new lab."""

    control_plane: int | None = None
    balancers: int | None = None
    workers: int | None = None
    spares: int | None = None
    kubernetes_version: str | None = None
    like: tuple[str, ...] | None = None


@dataclass(frozen=True)
class Layout:
    """A lab's name, network and sizes."""

    name: str
    number: int  # the third octet of its network
    control_plane: int = 3
    balancers: int = 2
    workers: int = 2
    spares: int = 0
    kubernetes_version: str = ""  # cpkit's default when empty
    like: tuple[str, ...] = ()  # the traits of its hosts

    @property
    def network(self) -> IPv4Network:
        return IPv4Network(f"10.203.{self.number}.0/24")

    @property
    def vip(self) -> str:
        """The API endpoint's address, held by a load balancer, or by cp1 if the lab has none."""
        return str(self.network[100])

    @property
    def machines(self) -> tuple[Machine, ...]:
        return (
            *(Machine(f"cp{n}", "control_plane", str(self.network[10 + n])) for n in range(1, self.control_plane + 1)),
            *(Machine(f"lb{n}", "load_balancer", str(self.network[20 + n])) for n in range(1, self.balancers + 1)),
            *(Machine(f"wk{n}", "worker", self._worker(n)) for n in range(1, self.workers + 1)),
            *(Machine(f"sp{n}", "spare", str(self.network[30 + n])) for n in range(1, self.spares + 1)),
        )

    def _worker(self, number: int) -> str:
        """Return a worker's address. Workers start at .41 and skip the VIP."""
        return str(self.network[40 + number + (number >= 60)])

    def machine(self, name: str) -> Machine:
        for machine in self.machines:
            if machine.name == name:
                return machine
        names = ", ".join(machine.name for machine in self.machines)
        raise UsageError(f"lab {self.name!r} has no node {name!r}", hint=f"Its nodes: {names}.")

    def container(self, machine: Machine) -> str:
        return f"{self.network_name}-{machine.name}"

    @property
    def network_name(self) -> str:
        return f"cpkit-{self.name}"

    def resized(self, sizes: Sizes) -> "Layout":
        """Return the layout with new sizes, after validating them."""
        wanted = replace(self, **{name: value for name, value in asdict(sizes).items() if value is not None})
        if wanted.kubernetes_version:
            wanted = replace(wanted, kubernetes_version=str(version_table().meant(wanted.kubernetes_version)))
        if wanted.control_plane not in (1, 3, 5, 7):
            raise UsageError(
                f"a cluster cannot have {wanted.control_plane} control-plane nodes",
                hint="Use 1, 3, 5 or 7. An even number tolerates no more failures than the odd number below it.",
            )
        if not 0 <= wanted.balancers <= 2 or not 0 <= wanted.workers <= 200 or not 0 <= wanted.spares <= 8:
            raise UsageError("a lab has 0 to 2 load balancers, 0 to 200 workers and 0 to 8 spare nodes")
        return wanted


def require_lab_name(name: str) -> None:
    if not re.fullmatch(r"[a-z]([a-z0-9-]{0,18}[a-z0-9])?", name):
        raise UsageError(
            f"{name!r} is not a valid lab name",
            hint="Use 1 to 20 lowercase letters, digits and hyphens. Start with a letter; do not end with a hyphen.",
        )


def hosts_yml(layout: Layout) -> str:
    lines = [f"# Written by `cpkit lab up {layout.name}`.", "all:", "  children:"]
    for group in ("control_plane", "load_balancer", "worker", *(["x_spare"] if layout.spares else [])):
        members = [machine for machine in layout.machines if machine.role == group.removeprefix("x_")]
        lines += [f"    {group}:", "      hosts:" if members else "      hosts: {}"]
        lines += [f"        {member.name}: {{ansible_host: {member.address}}}" for member in members]
    return "\n".join(lines) + "\n"


def all_yml(layout: Layout, directory: str) -> str:
    """Return the contents of group_vars/all.yml. `directory` holds the lab's SSH keys."""
    return f"""\
# Written by `cpkit lab up {layout.name}`.
cluster_name: {layout.name}
cluster_endpoint: {layout.vip}:6443
cluster_kubernetes_version: "{version_table().meant(layout.kubernetes_version)}"
cluster_etcd_version: auto
cluster_network_policy: true
cluster_metrics_server: true
cluster_metrics_relay: true

# Lab hosts share the workstation's kernel, including its swap, cgroups and conntrack table. Their images are not in
# any registry, so the kubelet must not garbage-collect them when the workstation's disk is nearly full.
kubelet_config:
  failSwapOn: false
  failCgroupV1: false
  imageGCHighThresholdPercent: 100
  evictionHard: {{memory.available: 100Mi}}
kube_proxy_config: {{conntrack: {{maxPerCore: 0}}}}

ansible_user: {SSH_USER}
ansible_become: true
ansible_python_interpreter: /usr/bin/python3
ansible_ssh_private_key_file: {directory}/{KEY_NAME}
ansible_ssh_common_args: >-
  -o UserKnownHostsFile={directory}/inventory/known_hosts
  -o StrictHostKeyChecking=yes
"""


def known_hosts(layout: Layout, public_keys: Mapping[str, str]) -> str:
    return "".join(f"{machine.address} {public_keys[machine.name]}\n" for machine in layout.machines)


def labs_dir() -> Path:
    return state_dir() / "labs"


def lab_dir(name: str) -> Path:
    return labs_dir() / name


def inventory_dir(name: str) -> Path:
    return lab_dir(name) / "inventory"


def node_dir(name: str, machine: str) -> Path:
    """Return the directory with the files for a host's /etc/ssh."""
    return lab_dir(name) / "nodes" / machine


def lab_names() -> tuple[str, ...]:
    return tuple(sorted(path.parent.name for path in labs_dir().glob("*/lab.json")))


def load_layout(name: str) -> Layout | None:
    path = lab_dir(name) / "lab.json"
    try:
        fields = json.loads(path.read_text())
        return Layout(**fields | {"like": tuple(fields.get("like", ()))})
    except FileNotFoundError:
        return None
    except (ValueError, TypeError) as error:
        raise CpkitError(f"{path} cannot be read: {error}", hint=f"Delete the lab: cpkit lab down {name}") from error


def known_layout(name: str) -> Layout:
    layout = load_layout(name)
    if layout is None:
        known = ", ".join(lab_names())
        hint = f"Existing labs: {known}." if known else f"Create it: cpkit lab up {name}"
        raise UsageError(f"there is no lab {name!r}", hint=hint)
    return layout


def find_node(text: str) -> tuple[Layout, Machine]:
    """Resolve LAB/NODE, or NODE in the default lab."""
    lab, _, node = text.rpartition("/")
    layout = known_layout(lab or DEFAULT_LAB)
    return layout, layout.machine(node)


def save(layout: Layout, *, new_variables: bool) -> None:
    """Write a lab's layout, keys and inventory. An existing all.yml is kept unless `new_variables` is set."""
    directory, inventory = lab_dir(layout.name), inventory_dir(layout.name)
    (inventory / "group_vars").mkdir(parents=True, exist_ok=True)
    replace_file(directory / "lab.json", json.dumps(asdict(layout), indent=2) + "\n")
    operator = _ensure_key(directory / KEY_NAME)
    host_keys = {}
    for machine in layout.machines:
        node = node_dir(layout.name, machine.name)
        node.mkdir(parents=True, exist_ok=True)
        host_keys[machine.name] = _ensure_key(node / "ssh_host_ed25519_key")
        replace_file(node / "authorized_keys", f"{operator} cpkit-lab-{layout.name}\n")
    replace_file(inventory / "hosts.yml", hosts_yml(layout))
    replace_file(inventory / "known_hosts", known_hosts(layout, host_keys))
    variables = inventory / "group_vars" / "all.yml"
    if new_variables or not variables.exists():
        replace_file(variables, all_yml(layout, str(directory)))


def forget(name: str) -> None:
    """Delete a lab's files on this machine."""
    shutil.rmtree(lab_dir(name), ignore_errors=True)


def _ensure_key(path: Path) -> str:
    """Create an Ed25519 key unless it exists, and return its public key."""
    if not path.exists():
        replace_file(path, new_ssh_key(), mode=0o600)
    return public_ssh_key(path.read_text())


def free_number(name: str) -> int:
    """Choose a new lab's network: its reserved one, or the first that this machine does not use."""
    if name in RESERVED_NUMBERS:
        return RESERVED_NUMBERS[name]
    taken = {known_layout(other).number for other in lab_names()} | set(RESERVED_NUMBERS.values())
    taken |= routed_numbers(Path("/proc/net/route").read_text())
    free = next((number for number in range(1, 255) if number not in taken), None)
    if free is None:
        raise CpkitError("no free subnet for another lab", hint="Delete a lab: cpkit lab list, cpkit lab down NAME")
    return free


def routed_numbers(table: str) -> set[int]:
    """Return N for every 10.203.N.0 network in this machine's routing table."""
    numbers = set()
    for line in table.splitlines()[1:]:
        octets = IPv4Address(int.from_bytes(bytes.fromhex(line.split()[1]), "little")).packed
        if octets[:2] == bytes((10, 203)):
            numbers.add(octets[2])
    return numbers

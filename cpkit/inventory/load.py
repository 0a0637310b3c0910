"""Load an inventory with Ansible's own loader; errors name file and line."""

import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import cache, partial
from ipaddress import IPv4Address
from itertools import combinations
from pathlib import Path
from threading import Lock
from typing import Any, get_args

from pydantic import ValidationError

from cpkit.compat import knows_variable
from cpkit.errors import UsageError, visible
from cpkit.inventory.cluster import Cluster, Endpoint, Node, Role, SshTarget
from cpkit.inventory.connection import FORCED, override_settings, ssh_options
from cpkit.inventory.hosts import Host, Place, Problem, concerned_roles, locate, origin
from cpkit.inventory.precedence import overridden, settle
from cpkit.inventory.secrets import LOGINS, UNSAFE_HINT, altered_secrets, is_secret, redact, sources
from cpkit.inventory.spec import (
    HOSTS_FILE,
    PASSWORDS,
    ClusterSpec,
    ConnectionSpec,
    HostGroup,
    is_address,
    node_name,
    parse_endpoint,
)
from cpkit.inventory.vault import LOCKED, MARKS, decrypted, is_locked, open_vaults, vault_ids
from cpkit.paths import ansible_root, named_inventories, state_dir

HOSTS_FILES = ("hosts.yml", "hosts.yaml")
MAX_NODES = 7
ROLES: tuple[Role, ...] = get_args(Role)
READ = (*ClusterSpec.model_fields, *ConnectionSpec.model_fields)
USERS_OWN = ("ansible_", "x_")
_ANSIBLE = Lock()  # its plugin loaders are not thread-safe, and gates are answered in threads
_KEYS_ONLY = "cpkit logs in with keys only: ansible_ssh_private_key_file, or the SSH agent"
# Other spellings that Ansible understands, and cpkit's SSH does not.
_NOT_READ = {
    "ansible_ssh_host": "write ansible_host",
    "ansible_ssh_port": "write ansible_port",
    "ansible_ssh_user": "write ansible_user",
    "ansible_private_key_file": "write ansible_ssh_private_key_file",
    "ansible_password": _KEYS_ONLY,
    "ansible_ssh_pass": _KEYS_ONLY,
    "ansible_ssh_password": _KEYS_ONLY,
}

_FLAG = "write flags without dashes, as v or audit-log-maxage, and each value on one line"
_FORMS = {
    "cluster_name": "use 1 to 53 of a-z, 0-9 and -, and begin and end with a letter or digit",
    "etcd_data_dir": "write an absolute path without spaces",
    "etcd_auto_compaction_retention": "write hours or a duration, as 8h or 30m",
    "etcd_extra_args": _FLAG,
    "kube_apiserver_extra_args": _FLAG,
    "kube_controller_manager_extra_args": _FLAG,
    "kube_scheduler_extra_args": _FLAG,
    "kube_apiserver_earlier_issuers": "write each as its tokens have it, as https://kubernetes.default.svc",
    "containerd_registry_mirrors": "write registries and URLs, as docker.io: https://mirror.example.org",
    **dict.fromkeys(("containerd_registry_cas", "containerd_registry_logins"), "write a host, as example.org:5000"),
    "containerd_http_proxy": "write a URL without a password, as http://proxy.example.org:3128",
    "containerd_no_proxy": "write names, addresses and networks, as .example.org or 192.0.2.0/24",
    "cluster_feature_gates": "write gates as Kubernetes does, as SomeFeature: true",
    "load_balancer_interface": "use 1 to 15 of letters, digits and _ . : -",
}
# Pydantic's own texts speak of Python.
_BOOLEAN, _NUMBER = "must be true or false", "must be a whole number"
_TEXTS = {
    "string_type": "must be text; write it in quotes",
    "bool_type": _BOOLEAN,
    "bool_parsing": _BOOLEAN,
    "int_type": _NUMBER,
    "int_parsing": _NUMBER,
    "int_from_float": _NUMBER,
}


class InvalidInventory(UsageError):
    """An inventory cannot be used; nothing was touched."""

    def __init__(self, source: Path, problems: Iterable[Problem]) -> None:
        self.problems = tuple(sorted(set(problems)))
        count = "1 problem" if len(self.problems) == 1 else f"{len(self.problems)} problems"
        lines = "".join(f"\n  {problem}" for problem in self.problems)
        super().__init__(
            f"{count} in the inventory {Place(source)}:{lines}",
            hint="No machine was contacted. All variables, with their defaults: cpkit schema",
        )


@dataclass(frozen=True)
class Inventory:
    """A cluster, and where its inventory says so."""

    cluster: Cluster
    hosts: tuple[Host, ...]
    places: Mapping[str, Place]  # of the variables of the cluster that are set
    secrets: frozenset[str] = field(repr=False)  # what was encrypted with ansible-vault
    warnings: tuple[Problem, ...] = ()

    @property
    def machines(self) -> list[tuple[Host, Node]]:
        """Every machine, control plane first, as it is written and as cpkit uses it."""
        hosts = {host.name: host for host in self.hosts}
        return [(hosts[node.name], node) for node in self.cluster.nodes]


def load_inventory(path_or_name: str | Path) -> Cluster:
    """Read and check an inventory; InvalidInventory lists every problem with its file and line."""
    return read_inventory(path_or_name).cluster


def read_inventory(path_or_name: str | Path) -> Inventory:
    """Read and check an inventory, print its warnings, and keep where each value comes from."""
    inventory = read_quietly(path_or_name)
    for warning in inventory.warnings:
        _print_once(warning)
    return inventory


@cache
def _print_once(warning: Problem) -> None:
    sys.stderr.write(visible(f"Warning: {warning}.\n"))


def read_quietly(path_or_name: str | Path) -> Inventory:
    """Read and check an inventory without printing its warnings."""
    path = find_hosts_file(path_or_name)
    problems: list[Problem] = []
    secrets: set[str] = set()

    def redacted(reports: Iterable[Problem]) -> tuple[Problem, ...]:
        return tuple(Problem(report.place, redact(report.text, secrets)) for report in sorted({*reports}))

    def require_valid() -> None:
        if problems:
            raise InvalidInventory(path, redacted(problems))

    with _ANSIBLE, _ansible_settings():
        hosts, left_out = _read(path, problems, secrets)
    require_valid()
    _check_hosts(path, hosts, left_out, problems)
    if not any(host.role == "control_plane" for host in hosts):  # nothing else can be said of such a cluster
        require_valid()
    nodes = [node for host in hosts if (node := _node(host, problems))]
    _check_unique(nodes, hosts, problems)
    spec, places = _spec(path, hosts, problems)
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
    if spec.cluster_layout == "cpkit":  # of a cluster that another tool has made, the addresses are what they are
        _check_addresses(cluster, hosts[0].where, problems)
    require_valid()
    warnings = redacted(warning for host in hosts for warning in host.warnings)
    return Inventory(cluster, tuple(hosts), places, frozenset(secrets), warnings)


@cache
def read_once(hosts_file: str) -> Inventory:
    """Read an inventory for Ansible, which asks for every host and task."""
    return read_inventory(hosts_file)


@cache
def role_variables(hosts_file: str) -> dict[str, dict[str, Any]]:
    """What a playbook's roles get for each host: every value as it was validated, but no password."""
    inventory = read_once(hosts_file)
    spec = inventory.cluster.spec.model_dump(mode="json")
    found = {}
    for host, node in inventory.machines:
        connection = {name: value for name, value in host.connection.items() if name not in PASSWORDS}
        found[host.name] = spec | connection | {"node_address": node.address}
    return found


def load_draft(path: Path, hint: str) -> Cluster:
    """Load an inventory that cpkit has written; in one that is not valid, lines mean nothing to the user."""
    try:
        return read_quietly(path).cluster
    except InvalidInventory as error:
        lines = "".join(f"\n  {text}" for text in dict.fromkeys(problem.text for problem in error.problems))
        raise UsageError(f"the inventory would not be valid:{lines}", hint=hint) from error


def require_odd_control_plane(count: int) -> None:
    """Refuse to begin with an even number of control-plane nodes; a running cluster may pass through one."""
    if count and count % 2 == 0:
        raise UsageError(
            f"{count} control-plane nodes are no safer than {count - 1}: etcd needs {count // 2 + 1} of them to be up",
            hint="Use 1, 3, 5 or 7. To grow a running cluster: cpkit node add; to shrink it: cpkit node remove",
        )


def did_you_mean(word: str, known: Iterable[str], *, otherwise: str = "") -> str:
    close = get_close_matches(word.lower().replace("-", "_"), [*known], n=1) or get_close_matches(word, [*known], n=1)
    return f"; did you mean {close[0]!r}?" if close else otherwise


def find_hosts_file(named: str | Path) -> Path:
    """Return the absolute path of a hosts file, given itself, its directory, or the name of an inventory or lab."""
    text, labs, ours = str(named), state_dir() / "labs", Path("inventories")
    here, up = named_inventories()
    known = [f"Under ./inventories: {', '.join(here)}."] if here else []
    known += [f"Labs: {', '.join(up)}."] if up else []
    hint = " ".join([*known, "Write a new one: cpkit init NAME --help"])
    if not text.strip():
        raise UsageError("no inventory is named", hint=hint)
    try:
        path = Path(text).expanduser()
        if path.is_file():
            if hint := _conversion(path):
                raise UsageError(f"cpkit cannot read {path}", hint=hint)
            return path.absolute()
        places = [path] if "/" in text or text in {".", "..", "~"} else [path, labs / path / "inventory", ours / path]
        for file in (place / name for place in places for name in HOSTS_FILES):
            if file.is_file():
                return file.absolute()
        there = next((place for place in places if place.is_dir()), None)
        hint = (there and _other_file(there)) or hint
    except (OSError, RuntimeError, ValueError) as error:
        raise UsageError(f"the inventory {text!r} cannot be read: {error}") from error
    if not there:
        raise UsageError(f"there is no inventory {text!r}", hint=hint)
    raise UsageError(f"{there} holds no hosts.yml", hint=hint)


def _other_file(folder: Path) -> str:
    """What to do with an inventory that has another name or format; empty if a folder has none."""
    for file in sorted(folder.iterdir()):
        if file.is_file() and (file.stem in {"hosts", "inventory"} or file.suffix == ".ini"):
            return _conversion(file) or f"Name the file: -i {shlex.quote(str(file))}"
    return ""


def _conversion(file: Path) -> str:
    """How to save an inventory as YAML that is a program or in Ansible's INI format; empty for any other file."""
    beginning = file.read_bytes()[:65536]
    program = beginning.startswith((b"#!", b"\x7fELF"))
    if not program and file.suffix != ".ini" and not re.search(rb"^\[[\w.:-]+\]\s*$", beginning, re.MULTILINE):
        return ""
    # Without --export, variables of group_vars are written to each host, and later changes there mean nothing.
    words = ["-i", str(file), "--list", "--yaml", "--export", "--output", str(file.with_name(HOSTS_FILES[0]))]
    what = "runs no dynamic inventory. Save what it finds" if program else f"reads YAML. Convert {file.name}"
    return f"cpkit {what}: {shlex.join(['ansible-inventory', *words])}"


def _ansible_settings() -> AbstractContextManager[object]:
    """Configure Ansible; inside the context, its warnings do not quote the inventory's lines."""
    # Ansible reads its settings when first imported; those of the playbooks say how variables override each other.
    os.environ["ANSIBLE_CONFIG"] = str(ansible_root() / "playbooks" / "ansible.cfg")
    os.environ["ANSIBLE_INVENTORY_UNPARSED_FAILED"] = "true"
    from ansible._internal._errors._error_utils import RedactAnnotatedSourceContext

    context: AbstractContextManager[object] = RedactAnnotatedSourceContext()
    return context


def _read(path: Path, problems: list[Problem], secrets: set[str]) -> tuple[list[Host], dict[str, str]]:
    """Read the cluster's hosts and their variables as ansible-playbook will, and name other hosts with their group."""
    from ansible.errors import AnsibleError
    from ansible.inventory.manager import InventoryManager
    from ansible.parsing.dataloader import DataLoader
    from ansible.plugins.vars import host_group_vars
    from ansible.vars.hostvars import HostVars
    from ansible.vars.manager import VariableManager

    host_group_vars.FOUND.clear()  # it remembers for the life of the process which files exist
    host_group_vars.NAK.clear()
    loader = DataLoader()
    loader.reads_for_cpkit = True
    places = _check_groups(path, _load_file(loader, path, problems, secrets), problems)
    for file in _variable_files(path.parent, problems):
        _load_file(loader, file, problems, secrets)
    if problems:
        return [], {}
    hosts: list[Host] = []
    losers: dict[str, Host] = {}
    left_out: dict[str, str] = {}
    try:
        inventory = InventoryManager(loader=loader, sources=[str(path)])
        manager = VariableManager(loader=loader, inventory=inventory)
        manager.safe_basedir = False  # the working directory's group_vars are not the cluster's
        manager._extra_vars = {}  # noqa: SLF001 - those of a play that asks the gate are not the cluster's either
        HostVars(inventory, manager, loader)  # the manager gives them to templates
        for role in ROLES:
            for host in inventory.groups[role].get_hosts() if role in inventory.groups else ():
                written = manager.get_vars(host=host)
                hosts.append(Host(host.name, role, places.get(host.name, Place(path)), written))
                problems += _resolve(loader, hosts[-1], secrets)
                if lost := overridden(loader, inventory, host):
                    losers[host.name] = Host(host.name, role, hosts[-1].place, written | lost)
                    _resolve(loader, losers[host.name], secrets)
        settle(hosts, losers, secrets)
        ours = {host.name for host in hosts}
        for host in inventory.get_hosts():
            groups = [group.name for group in host.get_groups() if group.name != "all"]
            if host.name not in ours and not any(name.startswith("x_") for name in groups):
                left_out[host.name] = groups[-1] if groups else "all"
    except (AnsibleError, RecursionError) as error:
        problems.append(Problem(Place(path), f"cannot be read: {' '.join(str(error).split())}"))
    return hosts, left_out


def is_reading(loader: Any) -> bool:
    """Whether Ansible reads an inventory for cpkit, which needs the values as written."""
    return hasattr(loader, "reads_for_cpkit")


def _load_file(loader: Any, file: Path, problems: list[Problem], secrets: set[str]) -> dict[str, Any]:
    from ansible.errors import AnsibleError

    written = b""
    try:
        written = file.read_bytes()
        written.decode()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problems.append(Problem(Place(file, line), "is not UTF-8; save the file as UTF-8"))
        return {}
    except OSError:
        pass  # which Ansible explains
    encrypted = any(mark in written for mark in MARKS)
    try:
        if encrypted:
            open_vaults(loader)
        content = loader.load_from_file(str(file), trusted_as_template=True)
        if encrypted:
            secrets.update(decrypted(content, whole=written.startswith(MARKS)))
        if content is None or isinstance(content, dict):  # to ask whether it is empty would decrypt a vault
            return content or {}
        problems.append(Problem(Place(file), "must be a mapping, as `name: value`"))
    except (AnsibleError, OSError, RecursionError, ValueError) as error:
        place = origin(getattr(error, "obj", None)) or Place(file)
        if encrypted and "vault" in str(error).lower():
            problems += [Problem(place, LOCKED)] if LOCKED not in {problem.text for problem in problems} else []
            return {}
        # What is quoted may be a password.
        reason = re.sub(r"""(?<!key )(['"])..+\1""", "…", " ".join(str(error).split()))
        problems.append(Problem(place, f"cannot be read: {reason}"))
    return {}


def _resolve(loader: Any, host: Host, secrets: Collection[str]) -> list[Problem]:
    """Fill in the values of the variables that cpkit reads, and check the passwords that only Ansible reads."""
    from ansible.errors import AnsibleError
    from ansible.template import Templar

    templar, problems = Templar(loader=loader, variables=host.written), []
    for name in map(str, host.written):
        if name not in READ and not (name.startswith("ansible_") and is_secret(name)):
            continue
        if altered := [*altered_secrets(host.written, name)]:
            text = f"{name} has a secret that Ansible would treat as a template; {UNSAFE_HINT}"
            problems += [Problem(origin(value) or host.where(name), text) for value in altered]
        elif name in READ:
            try:
                # Through JSON, to get rid of Ansible's own types.
                host.values[name] = json.loads(json.dumps(templar.template(host.written[name]), default=str))
            except (AnsibleError, RecursionError, TypeError, ValueError) as error:
                if name not in FORCED:
                    problems.append(Problem(host.where(name), f"{name} {_unreadable(host, name, error, secrets)}"))
    return problems


def _unreadable(host: Host, name: str, error: Exception, secrets: Collection[str]) -> str:
    """Why a variable has no value. Ansible's own message quotes parts of the template, which may be a password."""
    from ansible.errors import AnsibleTemplateSyntaxError

    parts, message = [*sources(host.written, name)], " ".join(str(error).split())
    if any(is_locked(value) for value, _ in parts):
        return LOCKED
    if isinstance(error, AnsibleTemplateSyntaxError):
        return f"is not a valid template; {UNSAFE_HINT}"
    if not any(secret or str(value) in secrets for value, secret in parts):
        return f"cannot be read: {message}"
    undefined = re.search(r"'(x|vault)_\w+' is undefined", message)
    reason = undefined[0] if undefined else "its template fails (the error is hidden, as it may quote a secret)"
    return f"cannot be read: {reason}; {UNSAFE_HINT}"


def _strip_passwords(host: Host) -> None:
    """Drop the line break that `|` or echo leaves after a password; sudo would pass it on as a command's input."""
    logins = host.values.get(LOGINS)
    entries = [(name, host.values, name) for name in PASSWORDS]
    entries += [(LOGINS, login, "password") for login in (logins.values() if isinstance(logins, dict) else ())]
    for name, mapping, key in entries:
        if isinstance(mapping, dict) and isinstance(mapping.get(key), str) and mapping[key].endswith("\n"):
            mapping[key] = mapping[key].rstrip("\r\n")
            host.warn(name, f"the line break after a password in {name} is ignored")


def _check_groups(path: Path, document: dict[str, Any], problems: list[Problem]) -> dict[str, Place]:
    """Refuse what Ansible would skip with no more than a warning; return where each host is first named."""
    if not document and not problems:
        problems.append(Problem(Place(path), "lists no hosts; it begins with `all:` and `children:`"))
    if isinstance(document.get("plugin"), str):
        command = shlex.join(["ansible-inventory", "-i", str(path), "--list", "--yaml", "--export", "--output"])
        text = f"cpkit runs no dynamic inventory; save what it finds: {command} NEW_FOLDER/hosts.yml"
        problems.append(Problem(Place(path), text))
        return {}
    try:
        HOSTS_FILE.validate_python(document)
    except ValidationError as error:
        _explain(error, partial(locate, document, Place(path)), problems)
        return {}
    groups = list(_groups(document))
    names = [str(name) for name, _ in groups]
    for role in set(ROLES) - set(names):
        for close in get_close_matches(role, names, n=1, cutoff=0.8):
            place = next(origin(name) for name, _ in groups if name == close)
            problems.append(Problem(place or Place(path), f"unknown group '{close}'; did you mean '{role}'?"))
    hosts = [host for _, body in groups for host in body.get("hosts") or {}]
    return {host: origin(host) or Place(path) for host in reversed(hosts)}


def _groups(groups: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    for name, body in groups.items():
        yield name, body or {}
        yield from _groups((body or {}).get("children") or {})


def _variable_files(folder: Path, problems: list[Problem]) -> list[Path]:
    """List the files of variables; refuse those that Ansible would not read."""
    names = ("all", *ROLES)
    for path in [*folder.glob("group_vars/*"), *folder.glob("host_vars/*")]:
        name = path.name.removesuffix(path.suffix)
        if path.parent.name == "group_vars" and name not in names and get_close_matches(name, names, cutoff=0.8):
            problems.append(Problem(Place(path), f"belongs to no group{did_you_mean(name, names)}"))
        if path.suffix and path.with_suffix("").is_dir():
            text = f"Ansible does not read it, because the directory {name} is beside it; move it there"
            problems.append(Problem(Place(path), text))
    files = [*folder.glob("group_vars/**/*"), *folder.glob("host_vars/**/*")]
    return [
        file
        for file in files
        if file.suffix in {"", ".yml", ".yaml", ".json"} and not file.name.startswith(".") and not file.is_dir()
    ]


def _check_hosts(path: Path, hosts: list[Host], left_out: Mapping[str, str], problems: list[Problem]) -> None:
    """Check the number and names of hosts, and refuse unknown variables."""
    control_plane = [host for host in hosts if host.role == "control_plane"]
    if not control_plane:
        there = ", ".join(sorted({*left_out.values(), *(host.role for host in hosts)}))
        text = f"group 'control_plane' has no host{there and f' (there are {there})'}; it needs 1, 3, 5 or 7"
        problems.append(Problem(Place(path), text))
    elif len(control_plane) > MAX_NODES:
        text = f"group 'control_plane' has {len(control_plane)} hosts; use 1, 3, 5 or 7, as etcd slows down beyond 7"
        problems.append(Problem(control_plane[MAX_NODES].place, text))
    for host in hosts:
        try:
            node_name(host.name)
        except ValueError as error:
            problems.append(Problem(host.place, str(error)))
        groups = {other.role for other in hosts if other.name == host.name}
        if host.role == "load_balancer" and len(groups) > 1:
            text = f"{host.name} is in two groups; a load balancer needs a machine of its own"
            problems.append(Problem(host.place, text))
        elif host.role == "worker" and "control_plane" in groups:
            text = f"{host.name} is in two groups; every control-plane node runs a kubelet, too"
            problems.append(Problem(host.place, text))
        problems += _unknown_variables(host)


def _unknown_variables(host: Host) -> Iterator[Problem]:
    passwords = {origin(key) for key in host.written if is_secret(key)}
    for key, value in host.written.items():
        place = origin(key)  # what Ansible adds itself was read from no file
        if place and key in _NOT_READ:
            yield Problem(place, f"{key} is not read; {_NOT_READ[key]}")
        elif not place or key in READ or str(key).startswith(USERS_OWN) or knows_variable(str(key)):
            continue
        elif value is None and place in passwords:  # in {…}, the rest of a password becomes a key
            yield Problem(place, "has a name without a value; put a password with a comma in quotes")
        else:
            yield Problem(place, f"unknown variable '{key}'{_instead(host, key)}")


def _instead(host: Host, name: Any) -> str:
    """What to write for an unknown variable; other tools have names of their own for a node's address."""
    own = "names of your own begin with x_"
    if is_address(host.written.get(name)):
        own = f"the address where the other nodes reach {host.name} is node_address"
    return did_you_mean(str(name), READ, otherwise=f"; {own}")


def _node(host: Host, problems: list[Problem]) -> Node | None:
    override_settings(host)
    _strip_passwords(host)
    values = {name: value for name, value in host.values.items() if value is not None}
    values = {name: value for name, value in values.items() if name in ConnectionSpec.model_fields}
    try:
        found = ConnectionSpec.model_validate(values)
    except ValidationError as error:
        _explain(error, host.where, problems)
        return None
    host.values.update(found.model_dump(exclude_unset=True))
    address = found.node_address or found.ansible_host
    if not is_address(address):
        name = "node_address" if found.node_address else "ansible_host"
        text = f"{host.name} has no IPv4 address: set ansible_host"
        if is_address(host.name):
            text = f"{host.name} needs a name, as cp1: {{ansible_host: {host.name}}}"
        if address:
            text = f"{name} {address!r} is no IPv4 address; set node_address to the one where other nodes reach it"
        problems.append(Problem(host.where(name), text))
    if found.ansible_host.startswith("-"):  # Ansible passes it to ssh without `--`
        problems.append(Problem(host.where("ansible_host"), "ansible_host must not start with a dash"))
    jump, options = ssh_options(host, problems)
    ssh = SshTarget(
        host=found.ansible_host or host.name,
        port=found.ansible_port,
        user=found.ansible_user,
        key_file=Path(key).expanduser() if (key := found.ansible_ssh_private_key_file) else None,
        proxy_jump=jump,
        options=options,
        become=found.ansible_become,
        become_password=found.ansible_become_password or found.ansible_become_pass,
    )
    return Node(name=host.name, address=address, role=host.role, ssh=ssh)


def _spec(path: Path, hosts: list[Host], problems: list[Problem]) -> tuple[ClusterSpec | None, dict[str, Place]]:
    """Validate the cluster's variables; each has the same value for every node that it concerns."""
    values: dict[str, Any] = {}
    owners: dict[str, Host] = {}
    everywhere = path.parent / "group_vars" / "all.yml"
    for name in ClusterSpec.model_fields:
        concerned = [host for host in hosts if host.role in concerned_roles(name)]
        owner = next((host for host in concerned if name in host.values), None)
        if owner is None:
            continue
        owners[name], values[name] = owner, owner.values[name]
        for host in concerned:
            if host.values.get(name) != values[name] or name not in host.values:
                text = f"{name} differs between {owner.name} and {host.name}"
                # Point at the exception, not at what is set for all.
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
        _explain(error, where, problems)
    return None, {}


def _explain(error: ValidationError, where: Callable[..., Place], problems: list[Problem]) -> None:
    """Turn pydantic's complaints into problems with a place."""
    for item in error.errors(include_url=False):
        if not item["loc"]:  # several variables contradict each other, and the message names them
            message = item["msg"].removeprefix("Value error, ")
            named = next((word for word in message.split() if word in item["input"]), "")
            problems.append(Problem(where(named), message))
            continue
        route = [part for part in item["loc"] if part != "[key]"]
        text = _describe(route, item["type"], item["msg"].removeprefix("Value error, "), item["input"])
        if route[0] == LOGINS and route[2:] and route[2] not in {"username", "password"}:  # a part of the password
            route, text = route[:2], "must have only a username and a password; put the password in quotes"
        name = ".".join(map(_key_name, route))
        problems.append(Problem(where(*route), f"{name}: {text}" if text.startswith("'") else f"{name} {text}"))


def _key_name(key: str | int) -> str:
    """A key without a value or credentials that were written into it."""
    return str(key).partition("=")[0].rpartition("@")[2]


def _describe(route: list[str | int], kind: str, message: str, value: object) -> str:
    """Say what is wrong with a value; it is shown only where none can be a secret."""
    name = str(route[0])
    if value is None:
        return "has no value; write one, or remove the line"
    if kind in _TEXTS:
        return _TEXTS[kind]
    match kind:
        case "missing":
            return f"is missing: {ClusterSpec.model_fields[name].description}"
        case "extra_forbidden":
            return f"is unknown: a group holds {', '.join(HostGroup.model_fields)}"
        case "tuple_type":
            return f"must be a list, as {_example(name, [value] if isinstance(value, str) else None)}"
        case "dict_type" | "model_type" | "model_attributes_type":
            return f"must be a mapping, as {_mapping(route, value)}"
        case "literal_error":
            choices = re.findall(r"'([^']+)'", message)
            return f"{value!r} is not one of {', '.join(choices)}{did_you_mean(str(value), choices)}"
        case "ip_v4_network":
            return f"{value!r} is not an IPv4 network, for example 10.96.0.0/12 (with no bits set after the prefix)"
        case "value_error":
            return message
    return f"is not valid: {_FORMS[name]}" if name in _FORMS else message.replace("Input should be", "must be")


def _mapping(route: list[str | int], value: object) -> str:
    """How to write a mapping in the place of a value."""
    if route[0] in ClusterSpec.model_fields:
        return _example(str(route[0]))
    if "hosts" not in route:
        return f"{route[-1]}: {{hosts: …}}"
    names = [route[-1]] if route[-1] != "hosts" else value if isinstance(value, list) else [value]
    name = str(next(iter(names), ""))
    plain = re.fullmatch(r"[\w.-]+", name)  # anything else may include variables, and so a password
    return f"{name if plain else 'cp1'}: {{ansible_host: ADDRESS}}"


def _example(name: str, instead: object = None) -> str:
    """A variable's example, as YAML has it on one line."""
    example = instead or next(iter(ClusterSpec.model_fields[name].examples or ()), None)
    text = json.dumps(example, ensure_ascii=False)
    return text.replace('"', "") if isinstance(example, list) else text  # in flags, a number needs its quotes


def _check_addresses(cluster: Cluster, where: Callable[..., Place], problems: list[Problem]) -> None:
    """Check that machines, endpoint and networks do not collide."""

    def add(name: str, text: str) -> None:
        problems.append(Problem(where(name), text))

    endpoint, several = cluster.endpoint, len(cluster.control_plane) > 1
    taken = next((node.name for node in cluster.nodes if endpoint.host in {node.address, node.name}), None)
    has_address = is_address(endpoint.host)
    if cluster.load_balancers and not has_address:
        add("cluster_endpoint", f"cluster_endpoint {endpoint.host!r} must be the IPv4 address the load balancers share")
    elif cluster.load_balancers and taken:
        text = f"cluster_endpoint {endpoint.host} is {taken} itself; the load balancers need an address of its own"
        add("cluster_endpoint", f"{text}, which moves between them")
    elif taken and several:
        text = f"cluster_endpoint {endpoint.host} is {taken} itself, so nothing would answer when that node is down"
        add("cluster_endpoint", f"{text}; name a load balancer, or add hosts to group 'load_balancer'")
    elif taken and endpoint.port != cluster.api_port:
        text = f"cluster_endpoint has port {endpoint.port}, but {taken} serves the API on port {cluster.api_port}"
        add("cluster_endpoint", text)
    nodes, room = len(cluster.control_plane + cluster.workers), 2 ** (24 - cluster.spec.cluster_pod_cidr.prefixlen)
    if nodes > room:
        text = f"cluster_pod_cidr {cluster.spec.cluster_pod_cidr} has room for {room} of the {nodes} nodes"
        add("cluster_pod_cidr", f"{text}: each takes a /24")
    machines = {node.name: node.address for node in cluster.nodes}
    machines |= {"cluster_endpoint": endpoint.host} if has_address else {}
    for name in ("cluster_service_cidr", "cluster_pod_cidr"):
        network = getattr(cluster.spec, name)
        inside = [f"{owner} ({address})" for owner, address in machines.items() if IPv4Address(address) in network]
        if inside:
            add(name, f"{name} {network} holds {', '.join(inside)}; choose a network used nowhere else")


def _check_unique(nodes: list[Node], hosts: list[Host], problems: list[Problem]) -> None:
    places = {host.name: host.place for host in hosts}
    for one, two in combinations(nodes, 2):
        if one.name == two.name or not one.address:
            continue
        text = f"{one.name} and {two.name}"
        if one.address == two.address:
            problems.append(Problem(places[two.name], f"{text} have the same address {one.address}"))
        elif (one.ssh.host, one.ssh.port, one.ssh.proxy_jump) == (two.ssh.host, two.ssh.port, two.ssh.proxy_jump):
            where = f"{one.ssh.host}:{one.ssh.port}"
            text = f"{text} are reached at the same ansible_host and ansible_port, {where}"
            problems.append(Problem(places[two.name], text))

"""Read hosts and their variables with Ansible's own loader, so that cpkit and playbooks see the same values."""

import json
import os
import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from cpkit.inventory.connection import FORCED
from cpkit.inventory.explain import did_you_mean, explain
from cpkit.inventory.hosts import Host, Place, Problem, locate, origin
from cpkit.inventory.precedence import overridden, settle
from cpkit.inventory.schema import HOSTS_FILE
from cpkit.inventory.secrets import UNSAFE_HINT, altered_secrets, is_secret, sources
from cpkit.inventory.spec import ROLES, ClusterSpec, ConnectionSpec
from cpkit.inventory.vault import LOCKED, MARKS, decrypted, is_locked, open_vaults
from cpkit.paths import ansible_root

READ = (*ClusterSpec.model_fields, *ConnectionSpec.model_fields)


def ansible_settings() -> AbstractContextManager[object]:
    """Configure Ansible, and return a context in which its warnings do not quote the inventory."""
    # Ansible reads its configuration on first import. The playbooks' ansible.cfg defines variable precedence.
    os.environ["ANSIBLE_CONFIG"] = str(ansible_root() / "playbooks" / "ansible.cfg")
    os.environ["ANSIBLE_INVENTORY_UNPARSED_FAILED"] = "true"
    from ansible._internal._errors._error_utils import RedactAnnotatedSourceContext

    context: AbstractContextManager[object] = RedactAnnotatedSourceContext()
    return context


def read_hosts(path: Path, problems: list[Problem], secrets: set[str]) -> tuple[list[Host], dict[str, str]]:
    """Return the cluster's hosts with the variables that ansible-playbook sees, and the groups of other hosts."""
    from ansible.errors import AnsibleError
    from ansible.inventory.manager import InventoryManager
    from ansible.parsing.dataloader import DataLoader
    from ansible.plugins.vars import host_group_vars
    from ansible.vars.hostvars import HostVars
    from ansible.vars.manager import VariableManager

    host_group_vars.FOUND.clear()  # Ansible caches which files exist for the life of the process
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
        manager.safe_basedir = False  # ignore group_vars in the working directory
        manager._extra_vars = {}  # noqa: SLF001 - ignore the extra variables of a play that calls the gate
        HostVars(inventory, manager, loader)  # makes hostvars available to templates
        for role in ROLES:
            for host in inventory.groups[role].get_hosts() if role in inventory.groups else ():
                written = manager.get_vars(host=host)
                hosts.append(Host(host.name, role, places.get(host.name, Place(path)), written))
                problems += _resolve(loader, hosts[-1], secrets)
                if lost := overridden(loader, inventory, host):
                    losers[host.name] = Host(host.name, role, hosts[-1].place, written | lost)
                    _resolve(loader, losers[host.name], secrets)
        settle(hosts, losers, secrets)
        cluster_hosts = {host.name for host in hosts}
        for host in inventory.get_hosts():
            groups = [group.name for group in host.get_groups() if group.name != "all"]
            if host.name not in cluster_hosts and not any(name.startswith("x_") for name in groups):
                left_out[host.name] = groups[-1] if groups else "all"
    except (AnsibleError, RecursionError) as error:
        problems.append(Problem(Place(path), f"cannot be read: {' '.join(str(error).split())}"))
    return hosts, left_out


def is_reading(loader: Any) -> bool:
    """Whether a loader is reading the inventory for cpkit, which needs the values as written."""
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
        pass  # Ansible reports it below
    encrypted = any(mark in written for mark in MARKS)
    try:
        if encrypted:
            open_vaults(loader)
        content = loader.load_from_file(str(file), unsafe=True, trusted_as_template=True)  # unsafe: no deep copy
        if encrypted:
            secrets.update(decrypted(content, whole=written.startswith(MARKS)))
        if content is None or isinstance(content, dict):  # a truth test would decrypt a vault value
            return content or {}
        problems.append(Problem(Place(file), "must be a mapping, for example `name: value`"))
    except (AnsibleError, OSError, RecursionError, ValueError) as error:
        place = origin(getattr(error, "obj", None)) or Place(file)
        if encrypted and "vault" in str(error).lower():
            problems += [Problem(place, LOCKED)] if LOCKED not in {problem.text for problem in problems} else []
            return {}
        # Quoted text may be a password.
        reason = re.sub(r"""(?<!key )(['"])..+\1""", "…", " ".join(str(error).split()))
        problems.append(Problem(place, f"cannot be read: {reason}"))
    return {}


def _resolve(loader: Any, host: Host, secrets: Collection[str]) -> list[Problem]:
    """Evaluate the variables that cpkit reads, and warn about secrets that look like templates by accident."""
    from ansible.errors import AnsibleError
    from ansible.template import Templar

    templar, problems = Templar(loader=loader, variables=host.written), []
    for name in map(str, host.written):
        if name not in READ and not (name.startswith("ansible_") and is_secret(name)):
            continue
        places = [origin(value) or host.where(name) for value in altered_secrets(host.written, name)]
        text = f"{name} contains a secret that Ansible treats as a template; {UNSAFE_HINT}"
        accidents = [Problem(place, text) for place in places]
        host.warnings.extend(accidents)
        if name not in READ:
            continue
        try:
            # The round trip through JSON replaces Ansible's own types with plain ones.
            host.values[name] = json.loads(json.dumps(templar.template(host.written[name]), default=str))
        except (AnsibleError, RecursionError, TypeError, ValueError) as error:
            if name not in FORCED:
                problems += accidents or [
                    Problem(host.where(name), f"{name} {_unreadable(host, name, error, secrets)}")
                ]
    return problems


def _unreadable(host: Host, name: str, error: Exception, secrets: Collection[str]) -> str:
    """Explain why a variable cannot be evaluated. Ansible's own message may quote part of a password."""
    from ansible.errors import AnsibleTemplateSyntaxError

    parts, message = [*sources(host.written, name)], " ".join(str(error).split())
    if any(is_locked(value) for value, _ in parts):
        return LOCKED
    if isinstance(error, AnsibleTemplateSyntaxError):
        return f"is not a valid template; {UNSAFE_HINT}"
    if not any(secret or str(value) in secrets for value, secret in parts):
        return f"cannot be read: {message}"
    undefined = re.search(r"'(x|vault)_\w+' is undefined", message)
    reason = undefined[0] if undefined else "its template failed (the error is hidden because it may quote a secret)"
    return f"cannot be read: {reason}; {UNSAFE_HINT}"


def _check_groups(path: Path, document: dict[str, Any], problems: list[Problem]) -> dict[str, Place]:
    """Reject what Ansible would skip with only a warning. Return the place where each host first appears."""
    if not document and not problems:
        problems.append(Problem(Place(path), "lists no hosts; it must start with `all:` and `children:`"))
    if isinstance(document.get("plugin"), str):
        command = shlex.join(["ansible-inventory", "-i", str(path), "--list", "--yaml", "--export", "--output"])
        text = f"cpkit does not run dynamic inventories; save its output: {command} NEW_DIRECTORY/hosts.yml"
        problems.append(Problem(Place(path), text))
        return {}
    try:
        HOSTS_FILE.validate_python(document)
    except ValidationError as error:
        explain(error, partial(locate, document, Place(path)), problems)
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


def _variable_files(directory: Path, problems: list[Problem]) -> list[Path]:
    """List the files in group_vars and host_vars, and reject those that Ansible would ignore."""
    names = ("all", *ROLES)
    for path in [*directory.glob("group_vars/*"), *directory.glob("host_vars/*")]:
        name = path.name.removesuffix(path.suffix)
        if path.parent.name == "group_vars" and name not in names and get_close_matches(name, names, cutoff=0.8):
            problems.append(Problem(Place(path), f"matches no group{did_you_mean(name, names)}"))
        if path.suffix and path.with_suffix("").is_dir():
            text = f"Ansible ignores this file because the directory {name} exists; move it into that directory"
            problems.append(Problem(Place(path), text))
    files = [*directory.glob("group_vars/**/*"), *directory.glob("host_vars/**/*")]
    return [
        file
        for file in files
        if file.suffix in {"", ".yml", ".yaml", ".json"} and not file.name.startswith(".") and not file.is_dir()
    ]

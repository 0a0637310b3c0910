"""Give roles the values that cpkit has validated."""

from __future__ import annotations

DOCUMENTATION = r"""
name: cpkit
short_description: Provide the cluster variables that cpkit has validated
description:
  - Each cluster host gets the values that C(cpkit inventory) shows, including defaults but not passwords.
  - These values override the inventory's files. Play variables and C(--extra-vars) override them.
  - An invalid inventory stops the playbook before it starts.
"""

from functools import cache
from typing import Any

from ansible import constants
from ansible.errors import AnsibleError
from ansible.inventory.host import Host
from ansible.plugins.vars import BaseVarsPlugin
from ansible.utils.display import Display

try:
    from cpkit.errors import CpkitError
    from cpkit.inventory.load import read_once, role_variables
    from cpkit.inventory.reader import is_reading
    from cpkit.inventory.spec import ROLES
    from cpkit.ssh import ansible_variables
except ImportError:
    IMPORT_ERROR = "these playbooks must be run with the ansible-playbook from cpkit's own Python environment"
else:
    IMPORT_ERROR = ""


@cache
def ssh_variables(hosts_file: str, name: str) -> dict[str, str | bool]:
    node = next(node for _, node in read_once(hosts_file).machines if node.name == name)
    return ansible_variables(node.ssh)


def keep_no_remote_files() -> None:
    """Override the only setting that disables pipelining and has no variable."""
    if constants.DEFAULT_KEEP_REMOTE_FILES:
        Display().warning("ANSIBLE_KEEP_REMOTE_FILES is ignored, because it would leave keys in files on the nodes")
        constants.DEFAULT_KEEP_REMOTE_FILES = False


class VarsModule(BaseVarsPlugin):
    REQUIRES_ENABLED = True  # ansible.cfg enables it after the plugin that reads host_vars
    is_stateless = True

    def get_vars(self, loader: Any, path: str, entities: list[Any]) -> dict[str, Any]:  # noqa: ARG002
        if IMPORT_ERROR:
            raise AnsibleError(IMPORT_ERROR)
        variables: dict[str, Any] = {}
        for host in entities if not is_reading(loader) else ():
            if not isinstance(host, Host) or not {group.name for group in host.get_groups()} & {*ROLES}:
                continue
            keep_no_remote_files()
            try:
                file = host.vars["inventory_file"]
                variables |= role_variables(file)[host.name] | ssh_variables(file, host.name)
            except CpkitError as error:
                raise AnsibleError(f"{error}\n  {error.hint}") from None  # Ansible would print the cause again
        return variables

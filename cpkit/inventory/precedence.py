"""Variables that both group_vars/all and a group's `vars` in the hosts file set.

The group wins, unlike in Ansible's default order and in cpkit's releases before 0.2.0.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from cpkit.inventory.hosts import Host
from cpkit.inventory.secrets import shown
from cpkit.inventory.spec import ClusterSpec, section_of

_SHOWN_LENGTH = 60  # characters of a value in a warning


def overridden(loader: Any, inventory: Any, host: Any) -> dict[str, Any]:
    """Return the variables in group_vars/all that are overridden only by the `vars` of a host's groups."""
    from ansible.inventory.helpers import get_group_vars, sort_groups
    from ansible.vars.plugins import get_vars_from_inventory_sources

    def from_files(*entities: Any) -> dict[str, Any]:
        return dict(get_vars_from_inventory_sources(loader, [host.vars["inventory_file"]], [*entities], "task"))

    groups = sort_groups([group for group in host.get_groups() if group.name != "all"])
    inline = get_group_vars(groups)
    if not inline:
        return {}
    stronger = {*from_files(*groups, host), *host.vars}
    everywhere = from_files(inventory.groups["all"])
    return {name: value for name, value in everywhere.items() if name in inline and name not in stronger}


def settle(hosts: Sequence[Host], losers: Mapping[str, Host], encrypted: Collection[str]) -> None:
    """Warn where precedence decides between two values. `losers` has the hosts as they would be if `all` won.

    A cluster-wide variable must have one value. If only a group's `vars` make it differ, group_vars/all still applies.
    """
    for name in ClusterSpec.model_fields if losers else ():
        concerned = [host for host in hosts if host.role in section_of(name).hosts]
        if _agree(name, concerned) or not _agree(name, [losers.get(host.name, host) for host in concerned]):
            continue
        for host in concerned:
            loser = losers.get(host.name, host)
            if host.values.get(name) != loser.values[name]:
                text = f"{name} must be the same for all nodes, so a group's vars cannot change it"
                host.warn(name, f"{text}; the value in group_vars/all is used")
                host.written[name], host.values[name] = loser.written[name], loser.values[name]
    for host in hosts:
        if host.name in losers:
            _warn(host, losers[host.name], encrypted)


def _agree(name: str, hosts: Sequence[Host]) -> bool:
    return all(name in host.values and host.values[name] == hosts[0].values[name] for host in hosts)


def _warn(host: Host, loser: Host, encrypted: Collection[str]) -> None:
    for name, value in host.written.items():
        if value is loser.written[name] or _same(name, host, loser):
            continue
        values = ""
        if name in host.values and name in loser.values:
            used, unused = (str(shown(name, side.values[name], encrypted))[:_SHOWN_LENGTH] for side in (host, loser))
            values = f": it is {used}, not {unused}"
        text = f"{name} overrides {loser.where(name)}{values}. Before cpkit 0.2.0, group_vars/all won"
        host.warn(name, f"{text}; remove it or move it to group_vars/GROUP.yml")


def _same(name: str, host: Host, loser: Host) -> bool:
    from ansible.errors import AnsibleError

    if name in host.values and name in loser.values:
        return bool(host.values[name] == loser.values[name])
    try:
        return bool(host.written[name] == loser.written[name])
    except AnsibleError:  # encrypted, and cpkit has no password for it
        return False

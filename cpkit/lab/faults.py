"""Inject faults into a lab: power loss, network partitions and frozen hosts."""

from collections.abc import Collection
from typing import Any

from cpkit.errors import CpkitError, UsageError
from cpkit.lab.containers import Progress, containers, is_missing, on_each, resume, wait_for_boot
from cpkit.lab.engine import engine_errors, find_engine
from cpkit.lab.layout import Layout, Machine

SHUTDOWN_TIMEOUT = 30
TABLE = "cpkit_lab"
VRRP = "224.0.0.18"
HEAL = f"if nft list table inet {TABLE} >/dev/null 2>&1; then nft delete table inet {TABLE} && echo healed; fi"


def stop(layout: Layout, machines: Collection[Machine], *, power: bool) -> None:
    """Shut hosts down, or cut their power. Their disks are kept."""
    existing = _existing(layout, machines)

    def work(machine: Machine) -> None:
        container = existing[machine.name]
        with engine_errors("cannot stop the container", node=machine.name):
            state = container.state.status
            if state == "paused" and not power:
                container.unpause()
            if state in ("running", "paused"):
                container.kill() if power else container.stop(time=SHUTDOWN_TIMEOUT)

    on_each(machines, work)


def start(layout: Layout, machines: Collection[Machine], progress: Progress) -> None:
    """Start stopped or frozen hosts, and wait until they accept SSH."""
    existing = _existing(layout, machines)

    def work(machine: Machine) -> None:
        resume(existing[machine.name], machine)
        wait_for_boot(find_engine(), layout, machine, progress)

    on_each(machines, work)


def pause(layout: Layout, machines: Collection[Machine]) -> None:
    """Freeze every process on the hosts. The kernel still responds to packets."""
    existing = _existing(layout, machines)
    for machine in machines:
        with engine_errors("cannot pause the container", node=machine.name):
            existing[machine.name].pause()


def unpause(layout: Layout, machines: Collection[Machine]) -> None:
    existing = _existing(layout, machines)
    for machine in machines:
        with engine_errors("cannot unpause the container", node=machine.name):
            existing[machine.name].unpause()


def partition(layout: Layout, machine: Machine, others: Collection[Machine], *, one_way: bool) -> None:
    """Drop packets between a host and others, or only those that it sends. Earlier partitions stay in place."""
    if machine in others:
        raise UsageError(f"cannot partition {machine.name} from itself")
    container = _existing(layout, (machine,))[machine.name]
    rules = ruleset(addresses(layout, machine, others), one_way=one_way)
    with engine_errors("cannot add the partition", node=machine.name, hint="The host must be running and not frozen."):
        container.execute(["nft", rules])


def heal(layout: Layout) -> tuple[str, ...]:
    """Remove all partitions, and return the hosts that had one."""
    existing = containers(find_engine(), layout.name)

    def work(machine: Machine) -> bool:
        with engine_errors("cannot remove the partition", node=machine.name):
            state = existing[machine.name].state.status
            if state == "paused":
                raise CpkitError("host is frozen", node=machine.name, hint="Unfreeze it first: cpkit lab unpause")
            # A stopped host has already lost its rules.
            return state == "running" and bool(existing[machine.name].execute(["sh", "-c", HEAL]))

    healed = on_each([machine for machine in layout.machines if machine.name in existing], work)
    return tuple(machine.name for machine, had_partition in healed.items() if had_partition)


def addresses(layout: Layout, machine: Machine, others: Collection[Machine]) -> tuple[str, ...]:
    """Return every address at which a host reaches the others, including the VIP if only they can hold it."""
    blocked = [other.address for other in others]
    holders = [host for host in layout.machines if host.role == "load_balancer"] or [layout.machine("cp1")]
    if set(holders) - {machine} <= set(others):
        blocked.append(layout.vip)
    if machine.role == "load_balancer" and any(other.role == "load_balancer" for other in others):
        blocked.append(VRRP)
    return tuple(blocked)


def ruleset(blocked: Collection[str], *, one_way: bool) -> str:
    """Return nftables commands that drop packets to these addresses and, unless `one_way`, from them."""
    members = ", ".join(blocked)
    rules = f"""
add table inet {TABLE}
add set inet {TABLE} unsent {{ type ipv4_addr; }}
add set inet {TABLE} unheard {{ type ipv4_addr; }}
add chain inet {TABLE} out {{ type filter hook output priority -300; }}
add chain inet {TABLE} in {{ type filter hook input priority -300; }}
flush chain inet {TABLE} out
flush chain inet {TABLE} in
add rule inet {TABLE} out oifname != "lo" ip daddr @unsent counter drop
add rule inet {TABLE} in iifname != "lo" ip saddr @unheard counter drop
add element inet {TABLE} unsent {{ {members} }}
"""
    return rules if one_way else f"{rules}add element inet {TABLE} unheard {{ {members} }}\n"


def _existing(layout: Layout, machines: Collection[Machine]) -> dict[str, Any]:
    existing = containers(find_engine(), layout.name)
    for machine in machines:
        if is_missing(existing.get(machine.name)):
            raise CpkitError(
                "the host's container is missing or was never started",
                node=machine.name,
                hint=f"Create it again: cpkit lab up {layout.name}",
            )
    return existing

"""Determine how far a bootstrap has progressed, and whether etcd's members match the inventory."""

from dataclasses import dataclass
from typing import Literal

from cpkit.errors import Refused
from cpkit.health.kubelets import kubelet_units
from cpkit.health.quorum import refuse_moved_members
from cpkit.layout.paths import UNITS
from cpkit.pki.authorities import refuse_lost_etcd_data
from cpkit.snapshot.model import Snapshot
from cpkit.text import join


@dataclass(frozen=True)
class BootstrapStage:
    """The progress of a bootstrap."""

    stage: Literal["new", "begun", "running"]
    absent: dict[str, tuple[str, ...]]  # node -> units that are not running


def bootstrap_stage(snapshot: Snapshot) -> BootstrapStage:
    """Determine how far a bootstrap has progressed.

    Refuse if an etcd member is not in the inventory or has lost its data, so that an existing cluster is never
    initialized again.
    """
    refuse_unknown_members(snapshot)
    _refuse_missing_members(snapshot)
    refuse_moved_members(snapshot)
    hosts = {name: node.host for name, node in snapshot.control_plane.items() if node.host}
    refuse_lost_etcd_data(
        {name: host.etcd_data for name, host in hosts.items() if host.etcd_data is not None},
        established=any(
            "kube-apiserver" in host.units and host.units["kube-apiserver"].loaded != "not-found"
            for host in hosts.values()
        ),
    )
    absent = {name: _missing_on_node(snapshot, name) for name in snapshot.nodes}
    running = not any(absent.values())
    known = bool(snapshot.etcd.members)
    return BootstrapStage("running" if running else "begun" if known or _runs_any_unit(snapshot) else "new", absent)


def refuse_unknown_members(snapshot: Snapshot) -> None:
    for row in snapshot.etcd.members:
        if not snapshot.member_node(row):
            name = row.name or row.id
            text = f"etcd has a member {name} at {join(row.peer_urls)}"
            raise Refused(
                f"{text}, which is not a control-plane node in the inventory",
                hint=f"Add that node to the inventory again or, if it is permanently lost: cpkit node remove {name}",
            )


def _refuse_missing_members(snapshot: Snapshot) -> None:
    missing = sorted(set(snapshot.plan.control_plane) - {snapshot.member_node(row) for row in snapshot.etcd.members})
    if missing and snapshot.etcd.members:
        raise Refused(
            f"the cluster exists, and {', '.join(missing)} {'are' if len(missing) > 1 else 'is'} not a member of it",
            hint=f"Add {'them' if len(missing) > 1 else 'it'} to the cluster: cpkit node add {' '.join(missing)}",
        )


def _missing_on_node(snapshot: Snapshot, name: str) -> tuple[str, ...]:
    node = snapshot.nodes[name]
    units = node.host.units if node.host else {}
    kubelet = kubelet_units(snapshot) if name in snapshot.kubelets else ()
    return tuple(unit for unit in (*UNITS[node.role], *kubelet) if unit not in units or not units[unit].running)


def _runs_any_unit(snapshot: Snapshot) -> bool:
    return any(not {*UNITS["control_plane"]} <= {*_missing_on_node(snapshot, name)} for name in snapshot.control_plane)

"""Describe how hosts differ from the inventory."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from cpkit.change.rolling import change_in_progress
from cpkit.health.control_plane import issuer_problems
from cpkit.health.kubelets import misregistered
from cpkit.inventory.cluster import Cluster
from cpkit.kube import kubectl
from cpkit.layout.paths import POLICY_UNIT
from cpkit.snapshot.model import Snapshot

AUTHENTICATION = "/etc/kubernetes/authentication.yaml"
POLICY_NAMES = '{range .items[*]}{.metadata.namespace}/{.metadata.name}{" "}{end}'


@dataclass(frozen=True)
class Diff:
    """A file's current and new content."""

    path: str
    before: str
    after: str


@dataclass(frozen=True)
class Change:
    """A difference in one component on one host."""

    node: str
    component: str  # the unit that uses the files, or the kind of files
    action: str  # restart, reload, start, stop, enable, or renew; write if no unit uses the files
    paths: tuple[str, ...] = ()
    why: str = ""  # the reason, if no file differs
    diffs: tuple[Diff, ...] = ()  # only of files that hold no secrets


# Component names for the roles whose files belong to no unit.
COMPONENT_OF_ROLE = {"node": "files", "artifacts": "binaries", "pki": "PKI", "load_balancer": "packages"}


def changes_from_events(events: Iterable[Mapping[str, Any]]) -> Iterator[Change]:
    """Extract the changes from the events of a playbook in check mode."""
    role = task = ""
    for event in events:
        if event["event"] == "task":
            role, task = event["role"], event["name"]
        elif event["event"] == "host":
            yield from _changes_on_host(event, role, task)


def _changes_on_host(event: Mapping[str, Any], role: str, task: str) -> Iterator[Change]:
    node, paths = event["host"], tuple(event.get("paths", ()))
    component = COMPONENT_OF_ROLE.get(role, role.replace("_", "-"))
    if role == "pki":  # tasks with keys are not logged, so a later task lists the files
        if paths:
            yield Change(node, component, "write", paths)
        return
    if event["state"] != "changed":
        return
    diffs = [Diff(diff.get("after_header", ""), diff["before"], diff["after"]) for diff in event.get("diff", ())]
    units = event.get("units", ())
    for unit in units:
        own = tuple(diff for diff in diffs if diff.path in unit["paths"])
        name = unit["unit"].removesuffix(".service")
        yield Change(node, name, unit["action"], tuple(unit["paths"]), unit["why"], own)
    if not units:
        yield Change(node, component, "write", paths, "" if paths else task, tuple(diffs))


def interrupted_changes(snapshot: Snapshot) -> Iterator[Change]:
    """List the hosts that an interrupted run left in the middle of a change."""
    for names, component, action in (
        (snapshot.control_plane, "services", "start"),
        (snapshot.load_balancers, "haproxy", "reload"),
        (snapshot.workers, "kubelet", "restart"),  # or a later rollback would restore the stale saved files
    ):
        for name in (name for name in names if change_in_progress(snapshot, name)):
            yield Change(name, component, action, why="an earlier run was interrupted while changing it")


def node_changes(snapshot: Snapshot) -> Iterator[Change]:
    """List what deleted or restored Node objects lack: their Pod CIDR, and the control-plane label."""
    for name in snapshot.kubelets:
        if why := misregistered(snapshot, name):
            yield Change(name, "Node", "register", why=why)
        if name in snapshot.control_plane and snapshot.kube_nodes is not None:
            node = snapshot.kube_nodes.get(name)
            if node is None or not node.labelled:
                yield Change(name, "labels", "write", why="the Node object lacks the control-plane label")


def timer_changes(snapshot: Snapshot) -> Iterator[Change]:
    """List the timers that the first release installed to renew certificates and take backups."""
    for name, facts in snapshot.control_plane.items():
        if facts.host and facts.host.earlier_timers:
            yield Change(name, "timers", "remove", facts.host.earlier_timers)


def with_policies(cluster: Cluster, changes: Sequence[Change]) -> list[Change]:
    """Name the existing NetworkPolicies in changes that turn on enforcement; they may never have had an effect."""
    beginning = [change for change in changes if (change.component, change.action) == (POLICY_UNIT, "start")]
    if not beginning:
        return list(changes)
    listed = kubectl(cluster, "get", "networkpolicies", "--all-namespaces", f"--output=jsonpath={POLICY_NAMES}")
    why = f"these NetworkPolicies take effect: {', '.join(listed.split())}" if listed else "no NetworkPolicies exist"
    return [replace(change, why=why) if change in beginning else change for change in changes]


def with_silent_issuers(snapshot: Snapshot, change: Change) -> Change:
    """Turn a reload into a restart if an OIDC issuer is unreachable; an API server accepts those only at startup."""
    host = snapshot.nodes[change.node].host if AUTHENTICATION in change.paths else None
    silent = [one.text for one in issuer_problems(change.node, host.issuers if host else {}) if one.level == "warn"]
    return replace(change, action="restart", why="; ".join(silent)) if silent and change.action == "reload" else change


def leaf_changes(due: Mapping[str, Mapping[str, str]]) -> Iterator[Change]:
    """Describe the certificates to renew, given as node -> certificate -> reason."""
    for node, leaves in due.items():
        why = "; ".join(dict.fromkeys(leaves.values())) or "to be verified"
        yield Change(node, "leaves", "renew", tuple(leaves), why)

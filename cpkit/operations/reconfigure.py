"""Compare nodes with the inventory, and apply what differs."""

import re
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from difflib import unified_diff
from pathlib import Path
from typing import Any

from cpkit import ansible
from cpkit.availability import Monitor
from cpkit.backup.take import trust_own_backups
from cpkit.change.binaries import fetch_binaries, refuse_flags
from cpkit.change.components import GROUPS, Group, Round, Target
from cpkit.change.frame import monitored, open_change
from cpkit.change.kubelets import require_ready
from cpkit.change.leaves import renewal_pass
from cpkit.change.passes import explain_stop, run_passes
from cpkit.change.plays import Plays
from cpkit.change.refusals import (
    Refusal,
    format_refusals,
    raise_refusals,
    refuse_runtimes,
    refuse_version_changes,
    require_inventory_versions,
)
from cpkit.change.rolling import BRING_BACK, Pass, Turn, change_in_progress, pending_nodes, stop_after_node
from cpkit.errors import CpkitError, Interrupted, Refused, Unreachable, require_known
from cpkit.health.bootstrap import bootstrap_stage
from cpkit.health.control_plane import issuer_problems
from cpkit.health.kubelets import misregistered
from cpkit.inventory.cluster import Cluster
from cpkit.kube import kubectl, monitor_api
from cpkit.layout.paths import POLICY_UNIT
from cpkit.pki.leaves import MISFITS, leaf_path
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect, collect_until
from cpkit.snapshot.leaves import RenewalTarget, due_leaves
from cpkit.snapshot.model import Snapshot

REACHABLE_TIMEOUT = 10.0  # seconds for nodes that are busy
AUTHENTICATION = "/etc/kubernetes/authentication.yaml"
POLICY_NAMES = '{range .items[*]}{.metadata.namespace}/{.metadata.name}{" "}{end}'


# What differs


@dataclass(frozen=True)
class Diff:
    """A file as it is and as it will be."""

    path: str
    before: str
    after: str


@dataclass(frozen=True)
class Change:
    """What differs in one component of one node."""

    node: str
    component: str  # the unit that uses the files, or what kind of files they are
    action: str  # restart, reload, start, stop, enable, renew; write where no unit uses the files
    paths: tuple[str, ...] = ()
    why: str = ""  # where no file differs
    diffs: tuple[Diff, ...] = ()  # of files without secrets


# Components of roles whose files no unit uses.
COMPONENT_OF_ROLE = {"node": "files", "artifacts": "binaries", "pki": "PKI", "load_balancer": "packages"}


def changes_from_events(events: Iterable[Mapping[str, Any]]) -> Iterator[Change]:
    """The changes that playbooks in check mode announced."""
    role = task = ""
    for event in events:
        if event["event"] == "task":
            role, task = event["role"], event["name"]
        elif event["event"] == "host":
            yield from _changes_on_host(event, role, task)


def _changes_on_host(event: Mapping[str, Any], role: str, task: str) -> Iterator[Change]:
    node, paths = event["host"], tuple(event.get("paths", ()))
    component = COMPONENT_OF_ROLE.get(role, role.replace("_", "-"))
    if role == "pki":  # its tasks with keys are not logged; the one after them names the files
        if paths:
            yield Change(node, component, "write", paths)
        return
    if event["state"] != "changed":
        return
    diffs = [Diff(each.get("after_header", ""), each["before"], each["after"]) for each in event.get("diff", ())]
    units = event.get("units", ())
    for unit in units:
        its = tuple(diff for diff in diffs if diff.path in unit["paths"])
        name = unit["unit"].removesuffix(".service")
        yield Change(node, name, unit["action"], tuple(unit["paths"]), unit["why"], its)
    if not units:
        yield Change(node, component, "write", paths, "" if paths else task, tuple(diffs))


def interrupted_changes(snapshot: Snapshot) -> Iterator[Change]:
    """The nodes that an interrupted run left in the middle of a change."""
    for names, component, action in (
        (snapshot.control_plane, "services", "start"),
        (snapshot.load_balancers, "haproxy", "reload"),
        (snapshot.workers, "kubelet", "restart"),  # or else a later failure would bring back what was kept now
    ):
        for name in (name for name in names if change_in_progress(snapshot, name)):
            yield Change(name, component, action, why="a run was interrupted while it changed this")


def node_changes(snapshot: Snapshot) -> Iterator[Change]:
    """What Nodes lack that were deleted or restored: their addresses for Pods, and the label of the control plane."""
    for name in snapshot.kubelets:
        if why := misregistered(snapshot, name):
            yield Change(name, "Node", "register", why=why)
        if name in snapshot.control_plane and snapshot.kube_nodes is not None:
            node = snapshot.kube_nodes.get(name)
            if node is None or not node.labelled:
                yield Change(name, "labels", "write", why="the Node is not labelled as one of the control plane")


def timer_changes(snapshot: Snapshot) -> Iterator[Change]:
    """The timers with which the first release renews certificates and takes backups on the nodes."""
    for name, facts in snapshot.control_plane.items():
        if facts.host and facts.host.earlier_timers:
            yield Change(name, "timers", "remove", facts.host.earlier_timers)


def with_policies(cluster: Cluster, changes: Sequence[Change]) -> list[Change]:
    """The changes, of which those that begin to enforce NetworkPolicies name them: they may never have acted."""
    beginning = [each for each in changes if (each.component, each.action) == (POLICY_UNIT, "start")]
    if not beginning:
        return list(changes)
    listed = kubectl(cluster, "get", "networkpolicies", "--all-namespaces", f"--output=jsonpath={POLICY_NAMES}")
    why = f"these NetworkPolicies begin to act: {', '.join(listed.split())}" if listed else "there is no NetworkPolicy"
    return [replace(each, why=why) if each in beginning else each for each in changes]


def refuse_policies_in_part(changes: Collection[Change], only: Collection[str]) -> Iterator[Refusal]:
    """Nodes share the right to read policies: one that enforces them without it would keep its rules for ever."""
    switched = any(each.component == POLICY_UNIT and each.action in {"start", "stop"} for each in changes)
    if only and switched and any(each.component == "cluster-addons" for each in changes):
        yield Refusal("only", "cluster_network_policy changes on all nodes at once", "Run it without --only.")


def refuse_issuers(snapshot: Snapshot, changes: Iterable[Change]) -> Iterator[Refusal]:
    """Issuers that API servers would be given, and would not trust. One that they have keeps nothing else waiting."""
    for node in sorted({each.node for each in changes if AUTHENTICATION in each.paths}):
        host = snapshot.nodes[node].host
        found = issuer_problems(node, host.issuers if host else {})
        yield from (Refusal("issuer", each.text, each.hint, node) for each in found if each.level == "fail")


def with_silent_issuers(snapshot: Snapshot, change: Change) -> Change:
    """A change of the issuers, with those that do not answer: API servers take these only when they start."""
    host = snapshot.nodes[change.node].host if AUTHENTICATION in change.paths else None
    silent = [each.text for each in issuer_problems(change.node, host.issuers if host else {}) if each.level == "warn"]
    return replace(change, action="restart", why="; ".join(silent)) if silent and change.action == "reload" else change


def leaf_changes(due: Mapping[str, Mapping[str, str]]) -> Iterator[Change]:
    """Certificates to renew: node -> leaf -> reason."""
    for node, leaves in due.items():
        why = "; ".join(dict.fromkeys(leaves.values())) or "to be verified"
        yield Change(node, "leaves", "renew", tuple(leaves), why)


# What is not changed in place
UNITS = "/etc/systemd/system"
PUT_BACK = "Put it back in the inventory."
NEW_CLUSTER = f"{PUT_BACK} To have another one, create a new cluster and move the workloads."
MEMBERS = "Nodes change by cpkit node add, remove and replace."
ENDPOINT = (
    f"{PUT_BACK} All nodes use it. To serve clients another name or address, add it to cluster_extra_sans, and\n"
    "  point it at the load balancers."
)


@dataclass(frozen=True)
class FixedSetting:
    """A setting that a running cluster keeps, and how to find it in a file."""

    path: str
    pattern: str
    what: str
    hint: str = NEW_CLUSTER

    def value(self, text: str) -> str:
        """Its value in a file; of a flag that is given several times, the first."""
        found = re.findall(self.pattern, text, re.MULTILINE)
        return ", ".join(found[:1] if self.path.endswith(".service") else found)


def _flag(component: str, name: str, what: str, hint: str = NEW_CLUSTER) -> FixedSetting:
    return FixedSetting(f"{UNITS}/{component}.service", rf'^  "?--{name}=(.*?)"?(?: \\)?$', what, hint)


FIXED_SETTINGS = (
    FixedSetting("/etc/cpkit/cluster.json", r'"address": "([^"]*)"', "the address of a node (node_address)", MEMBERS),
    _flag("etcd", "name", "the name of a member", MEMBERS),
    _flag("etcd", "data-dir", "etcd's data directory (etcd_data_dir)", f"{PUT_BACK} Data is not moved."),
    _flag("etcd", "initial-advertise-peer-urls", "the address of a member", MEMBERS),
    _flag("kube-apiserver", "advertise-address", "the address of an API server", MEMBERS),
    _flag("kube-apiserver", "etcd-prefix", "the prefix of the cluster's objects in etcd"),
    _flag(
        "kube-apiserver",
        "encryption-provider-config",
        "the file of the encryption keys",
        f"{PUT_BACK} To replace the key: cpkit encryption rotate",
    ),
    _flag(
        "kube-apiserver",
        "service-account-issuer",
        "the issuer of tokens (cluster_dns_domain)",
        f"{PUT_BACK} All tokens of service accounts would become invalid.",
    ),
    _flag("kube-apiserver", "service-cluster-ip-range", "the addresses of Services (cluster_service_cidr)"),
    _flag("kube-controller-manager", "cluster-cidr", "the addresses of Pods (cluster_pod_cidr)"),
    _flag("kube-controller-manager", "service-cluster-ip-range", "the addresses of Services (cluster_service_cidr)"),
    FixedSetting(
        "/etc/containerd/config.toml",
        r'^  bin_dirs? = \[?"(/opt/cni/bin)"',
        "the plugins of another Pod network (cluster_pod_network)",
    ),
    FixedSetting(
        "/etc/haproxy/haproxy.cfg", r"^    bind :(\d+)$", "the port of the endpoint (cluster_endpoint)", ENDPOINT
    ),
    FixedSetting(
        "/etc/keepalived/keepalived.conf",
        r"virtual_ipaddress \{\s+([^/\s]+)",
        "the endpoint's address (cluster_endpoint)",
        ENDPOINT,
    ),
    FixedSetting(
        "/etc/keepalived/keepalived.conf",
        r"virtual_router_id (\d+)",
        "the VRRP router ID (load_balancer_virtual_router_id)",
        f"{PUT_BACK} Load balancers with different IDs would all hold the address.",
    ),
)


def refuse_fixed_settings(changes: Collection[Change], kinds: Iterable[Collection[str]]) -> Iterator[Refusal]:
    """Fixed settings that would change on every node of a kind: there the inventory was changed.

    Where only some nodes differ, these have drifted, and are corrected.
    """
    kinds = [nodes for nodes in kinds if nodes]
    for fixed in FIXED_SETTINGS:
        values = {
            change.node: (fixed.value(diff.before), fixed.value(diff.after))
            for change in changes
            for diff in change.diffs
            if diff.path == fixed.path and diff.before
        }
        differing = {node: pair for node, pair in values.items() if pair[0] != pair[1]}
        if changed := next((nodes for nodes in kinds if set(nodes) <= differing.keys()), None):
            before, after = differing[next(iter(changed))]
            text = f"{fixed.what}: {before or 'not set'} on the nodes, and {after or 'not set'} in the inventory"
            yield Refusal("fixed", f"{text}; it is not changed in place", fixed.hint)


# In which order

STOPPED = Group(BRING_BACK.name, ("services",), "first, as no other node may be touched until they are back")
LEAVES = Group("Renew certificates", ("leaves",), "without a restart; proven by handshakes, or undone")
FILES = Group("Write files", ("files", "binaries", "PKI"), "on all nodes at once, as no unit is restarted for them")
BALANCERS = Group(
    "Reload balancer",
    ("haproxy", "keepalived", "packages"),
    "one at a time; connections are kept",
    "steps/load_balancers.yml",
)
COMPONENTS = tuple(Group(f"Reconfigure {each.name}", each.components, each.why, each.playbook) for each in GROUPS)
REGISTER = Group(
    "Register Nodes",
    ("Node",),
    "by restarting their kubelets; of the Pods, only those with unreachable addresses are restarted",
    "steps/register.yml",
)
KUBELETS = Group(
    "Reconfigure kubelet",
    ("containerd", "kubelet", "kube-proxy", "flannel"),
    "after the control plane, one node at a time; Pods go on running",
    "steps/kubelets.yml",
)
FINISH = Group(
    "Finish", (), "what bootstrap does besides: objects in the API, policies, metrics, units enabled at boot"
)
TIMERS = Group(
    "Remove timers",
    ("timers",),
    "the operator or a cron job must renew certificates and take backups from now on",
    "steps/earlier_timers.yml",
)
ORDER = (STOPPED, LEAVES, FILES, BALANCERS, *COMPONENTS, REGISTER, KUBELETS, FINISH, TIMERS)


@dataclass(frozen=True)
class DriftPlan:
    """What differs, what is done about it in which order, and what forbids it."""

    cluster: str
    changes: tuple[Change, ...]
    rounds: tuple[Round, ...]
    refusals: tuple[Refusal, ...] = ()
    left: tuple[str, ...] = ()  # nodes that differ, too, and that --only leaves for another run

    @property
    def drifted(self) -> bool:
        return bool(self.changes or self.refusals or self.left)

    def of(self, group: Group) -> tuple[str, ...]:
        """The nodes of a group, in order."""
        return next((each.nodes for each in self.rounds if each.name == group.name), ())


def plan_changes(
    snapshot: Snapshot, changes: Iterable[Change], refusals: Iterable[Refusal] = (), *, only: Collection[str] = ()
) -> DriftPlan:
    everything = tuple(changes)
    mine = tuple(change for change in everything if not only or change.node in only)
    rounds = tuple(
        _make_round(group, mine, snapshot) for group in ORDER if any(group_of(each) is group for each in mine)
    )
    left = sorted({change.node for change in everything} - {change.node for change in mine})
    return DriftPlan(snapshot.plan.cluster, mine, rounds, tuple(refusals), tuple(left))


def group_of(change: Change) -> Group:
    """The group that a change is made with; what needs no restart is left for the last."""
    group = next((group for group in ORDER if change.component in group.components), FINISH)
    return FINISH if group in {*COMPONENTS, KUBELETS} and change.action not in {"restart", "start", "reload"} else group


def _make_round(group: Group, changes: Iterable[Change], snapshot: Snapshot) -> Round:
    mine = [change for change in changes if group_of(change) is group]
    nodes = sorted({change.node for change in mine})
    if group in {LEAVES, *COMPONENTS}:  # these go through the rolling engine, which takes etcd's leader last
        nodes = list(pending_nodes(_restart_pass(group, nodes, ()), snapshot))
    actions = dict.fromkeys(f"{change.action} {change.component}" for change in mine)
    return Round(group.name, tuple(nodes), group.why, actions=tuple(actions))


def restart_passes(plan: DriftPlan, made: Collection[tuple[str, str]]) -> tuple[Pass, ...]:
    """The passes that restart units; `made` has the group and node of every turn that is done.

    What a node should have, only the roles know, so they verify it in the turn.
    """
    return tuple(_restart_pass(group, plan.of(group), made) for group in COMPONENTS if plan.of(group))


def _restart_pass(group: Group, nodes: Collection[str], made: Collection[tuple[str, str]]) -> Pass:
    def done(_: Snapshot, node: str) -> bool:
        return node not in nodes or (group.name, node) in made

    return Pass(group.name, group.playbook, done, {"gate_asked": True}, stops_etcd="etcd" in group.components)


# Comparing


@dataclass(frozen=True)
class Comparison:
    """What was read, what differs, and the leaves to renew."""

    snapshot: Snapshot
    plan: DriftPlan
    leaves: RenewalTarget


@dataclass(frozen=True)
class ReconfigureOptions:
    """What the user asked for."""

    only: frozenset[str] = frozenset()
    dry_run: bool = False
    allow_degraded: bool = False
    remove_timers: bool = False  # of the first release; the user says that something else has taken over


def preview_changes(cluster: Cluster, options: ReconfigureOptions, listener: Listener) -> Comparison:
    """What differs now; takes no lock and leaves no run behind."""
    ansible.program()
    with tempfile.TemporaryDirectory(prefix="cpkit-plan-") as folder:
        return compare_nodes(cluster, options, listener, Path(folder) / "ansible.log")


def compare_nodes(cluster: Cluster, options: ReconfigureOptions, listener: Listener, log: Path) -> Comparison:
    """What differs now. Unreachable unless every node answers: unknown is not equal."""
    require_known(options.only, [node.name for node in cluster.nodes], "a node of the inventory")
    spec = cluster.spec
    snapshot = collect_until(
        cluster, lambda seen: all(facts.host for facts in seen.nodes.values()), timeout=REACHABLE_TIMEOUT
    )
    for name, facts in snapshot.nodes.items():
        if facts.host is None:
            raise Unreachable(f"it could not be compared: {facts.error}", node=name, hint=facts.hint)
    if bootstrap_stage(snapshot).stage == "new":
        raise Refused("there is no cluster yet to compare", hint="Create it: cpkit bootstrap")
    if refusals := [*refuse_version_changes(snapshot), *refuse_runtimes(snapshot, spec.kubernetes)]:
        return Comparison(snapshot, plan_changes(snapshot, (), refusals, only=options.only), RenewalTarget({}))
    binaries = fetch_binaries(cluster, listener)
    leaves = due_leaves(cluster, snapshot, MISFITS)
    waiting = pending_nodes(renewal_pass(leaves), snapshot)
    due = {node: {name: each.why for name, each in leaves.nodes.get(node, {}).items()} for node in waiting}
    found, failure = _run_check_mode(cluster, log)
    found = [with_silent_issuers(snapshot, each) for each in with_policies(cluster, found)]
    compared = [_without_leaves(each, due.get(each.node, {})) for each in found]
    changes = [*interrupted_changes(snapshot), *leaf_changes(due), *filter(None, compared), *node_changes(snapshot)]
    changes += timer_changes(snapshot) if options.remove_timers else ()
    refusals += refuse_fixed_settings(changes, (snapshot.control_plane, snapshot.load_balancers, snapshot.workers))
    refusals += [*refuse_issuers(snapshot, changes), *refuse_policies_in_part(changes, options.only)]
    refusals += refuse_flags(cluster, Target(spec.kubernetes, spec.etcd, spec.cluster_emulated_version), binaries)
    if failure and not refusals:  # the API refuses some of what is refused here, too
        raise failure
    selected = {node: due for node, due in leaves.nodes.items() if not options.only or node in options.only}
    return Comparison(snapshot, plan_changes(snapshot, changes, refusals, only=options.only), RenewalTarget(selected))


def _run_check_mode(cluster: Cluster, log: Path) -> tuple[list[Change], CpkitError | None]:
    """What the roles would change, and what kept them from telling all of it."""
    events: list[ansible.Event] = []
    play = replace(ansible.play_on(cluster, "site.yml"), check=True, diff=True)
    outcome = ansible.run(play, log=log, on_event=events.append)
    return list(changes_from_events(events)), ansible.failure(outcome) if outcome.failures else None


def _without_leaves(change: Change, leaves: Collection[str]) -> Change | None:
    """A change of the PKI without the leaves that are renewed anyway; None if nothing else is in it."""
    if change.component != "PKI":
        return change
    renewed = {leaf_path(name).removesuffix(".crt") for name in leaves}
    paths = tuple(path for path in change.paths if path.removesuffix(".crt").removesuffix(".key") not in renewed)
    return replace(change, paths=paths) if paths else None


# Applying


@dataclass(frozen=True)
class ReconfigureResult:
    """How a reconfiguration ended."""

    plan: DriftPlan
    command: str  # the equivalent ansible-playbook line
    turns: tuple[Turn, ...] = ()
    seconds: float = 0.0
    availability: str = ""
    terms: int = 0  # etcd leader elections
    directory: Path | None = None


def reconfigure(
    cluster: Cluster, options: ReconfigureOptions, listener: Listener, *, confirm: Confirm
) -> ReconfigureResult:
    """Give every node what the inventory asks for; an interrupted run is resumed by calling this again."""
    ansible.program()
    command = ansible.equivalent(ansible.play_on(cluster, "reconfigure.yml"))
    with open_change(cluster, "reconfigure", listener) as plays:
        run = plays.run
        with plays.step("Compare every node with the inventory"):
            found = compare_nodes(cluster, options, listener, run.log)
        if not options.dry_run:
            raise_refusals(found.plan.refusals, "cpkit plan")
        if not options.dry_run and not found.plan.rounds:
            trust_own_backups(cluster, listener)  # an interrupted run may have left only this to do
        if options.dry_run or not found.plan.rounds:
            return ReconfigureResult(found.plan, command, directory=run.directory)
        confirm("\n".join(format_drift(found.plan)))
        rounds = [asdict(each) for each in found.plan.rounds]
        run.write("plan", rounds=rounds, command=command)
        run.report(rounds=rounds, command=command)
        with monitored(plays, monitor_api(cluster, nodes=True), found.snapshot) as seen:
            turns = _apply_changes(plays, found, options, seen.monitor)
            with plays.step("Compare every node once more"):
                _require_no_changes(compare_nodes(cluster, options, listener, run.log).plan)
            trust_own_backups(cluster, listener)
        seconds = time.time() - run.started
        return ReconfigureResult(found.plan, command, turns, seconds, seen.availability, seen.terms, run.directory)


def _require_no_changes(plan: DriftPlan) -> None:
    if plan.changes:
        first, more = plan.changes[0], len(plan.changes) - 1
        rest = f" (and {more} more: cpkit plan)" if more else ""
        raise CpkitError(
            f"{first.component} still differs from the inventory: {', '.join(first.paths) or first.why}{rest}",
            node=first.node,
            hint="Somebody may have changed it meanwhile. See: cpkit plan. Then run the same command again.",
        )


def _apply_changes(
    plays: Plays, found: Comparison, options: ReconfigureOptions, monitor: Monitor | None
) -> tuple[Turn, ...]:
    """Make every step that has something to do, in the order of the plan."""
    cluster, made = plays.cluster, set[tuple[str, str]]()
    only, servers = sorted(options.only), [node.name for node in cluster.control_plane]
    with stop_after_node(plays.listener) as halt, plays.locked():

        def change(turn: Turn) -> None:
            plays.change_node(turn)
            made.add((turn.step.name, turn.node))

        def roll(*passes: Pass) -> tuple[Turn, ...]:
            degraded = options.allow_degraded
            return run_passes(plays, passes, halt, change=change, restarts=monitor, allow_degraded=degraded)

        def apply(name: str, playbook: str, nodes: Sequence[str], changed: Sequence[str] = (), kind: str = "") -> None:
            if halt.asked:
                raise Interrupted(f"stopped before: {name}, as you asked", hint="Run the same command again to resume.")
            with plays.step(name, nodes=changed, kind=kind):
                # A balancer that reloads drops no connection, so unhealthy nodes do not keep it from that.
                plays.play(playbook, limit=",".join(nodes), gate_allow_degraded=True)

        turns: tuple[Turn, ...] = ()
        # Somebody may have upgraded the cluster since the plan was made.
        require_inventory_versions(collect(cluster))
        if found.plan.of(STOPPED):
            turns += roll(BRING_BACK)
            found = compare_nodes(cluster, options, plays.listener, plays.run.log)  # they may have the old files again
            raise_refusals(found.plan.refusals, "cpkit plan")
        if found.plan.of(LEAVES):
            turns += roll(_limit_pass(renewal_pass(found.leaves), options.only))
        if found.plan.of(FILES):
            apply(FILES.name, "steps/prepare.yml", only)
        _one_by_one(cluster, BALANCERS, found.plan, servers, apply)
        turns += roll(*restart_passes(found.plan, made))
        _change_kubelets(cluster, found.plan, apply)
        if found.plan.of(FINISH):
            apply(FINISH.name, "site.yml", only)
        if timers := found.plan.of(TIMERS):
            apply(TIMERS.name, TIMERS.playbook, timers, timers)
        return turns


def _change_kubelets(cluster: Cluster, plan: DriftPlan, apply: Callable[..., None]) -> None:
    """Register Nodes again, and give kubelets their files."""
    registering = plan.of(REGISTER)
    if registering:
        apply(REGISTER.name, REGISTER.playbook, registering, registering)
    _one_by_one(cluster, KUBELETS, plan, [], apply)
    if registering:  # an earlier release's kubelet may have needed its new files for it
        require_ready(cluster, registering)


def _one_by_one(
    cluster: Cluster,
    group: Group,
    plan: DriftPlan,
    servers: Sequence[str],
    apply: Callable[..., None],
) -> None:
    """Change nodes that the rolling engine does not know, and stop at the first failure."""
    for name in plan.of(group):
        try:
            apply(f"{group.name} on {name}", group.playbook, [*servers, name], changed=[name], kind=group.name)
            if group is KUBELETS:
                require_ready(cluster, {name})
        except CpkitError as error:
            raise explain_stop(error, name) from None


def _limit_pass(step: Pass, only: Collection[str]) -> Pass:
    return replace(step, done=lambda seen, node: (bool(only) and node not in only) or step.done(seen, node))


# In words


def format_drift(plan: DriftPlan) -> list[str]:
    """What differs, once for all nodes that differ alike; the order; and what forbids it."""
    lines = [f"{plan.cluster}: {_format_headline(plan)}", ""]
    alike: dict[tuple[object, ...], list[Change]] = {}
    for change in plan.changes:
        alike.setdefault((change.component, change.action, change.why, *format_diffs(change)), []).append(change)
    for first, *more in alike.values():
        nodes = ", ".join(sorted({first.node, *(each.node for each in more)}))
        lines.append(f"{nodes}: {first.component}: {first.action}{f' ({first.why})' if first.why else ''}")
        lines += [f"    {line}" for line in format_diffs(first)]
    lines += ["", "In this order:"] if plan.rounds else []
    for number, each in enumerate(plan.rounds, 1):
        lines += [f"  {number}. {', '.join(each.actions)} on {', '.join(each.nodes)}", f"     {each.why}"]
    lines += ["", f"Left for another run: {', '.join(plan.left)}"] if plan.left else []
    return [*lines, *([""] if plan.refusals else []), *format_refusals(plan.refusals)]


def _format_headline(plan: DriftPlan) -> str:
    if plan.refusals:
        return "the inventory has changes that are impossible in place"
    nodes = {change.node for change in plan.changes} | set(plan.left)
    if not nodes:
        return "every node matches the inventory"
    return f"{len(nodes)} {'node differs' if len(nodes) == 1 else 'nodes differ'} from the inventory"


def format_diffs(change: Change) -> tuple[str, ...]:
    """The files that differ, and how."""
    shown = {diff.path: diff for diff in change.diffs}
    return tuple(line for path in change.paths for line in (path, *(_diff_lines(shown[path]) if path in shown else ())))


def _diff_lines(diff: Diff) -> Iterator[str]:
    """A file's difference; of a unit only its flags, so that nodes that differ alike are shown once."""
    if not diff.before and diff.path.startswith(("/etc/cpkit/", f"{UNITS}/cpkit-")):
        return  # all of a new service of cpkit's own would hide what matters
    unit = diff.path.endswith(".service")
    lines = unified_diff(diff.before.splitlines(), diff.after.splitlines(), lineterm="", n=0 if unit else 1)
    for line in list(lines)[2:]:
        if not (unit and line.startswith("@@")):
            yield f"  {line.removesuffix(' ' + chr(92))}"

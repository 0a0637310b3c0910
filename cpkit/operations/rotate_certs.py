"""Renew leaf certificates, one node at a time."""

import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cpkit import ansible
from cpkit.change.frame import monitored, open_change
from cpkit.change.leaves import (
    FIXED_BY_ROTATION,
    ROTATE_PLAYBOOK,
    RotateCertsOptions,
    format_leaves,
    on_workers,
    renewal_pass,
)
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.rolling import Turn, pending_nodes, stop_after_node
from cpkit.errors import Refused, Unreachable, UsageError
from cpkit.health.certificates import days_left, short_path
from cpkit.health.checks import Finding, judge, raise_blocking, wait_until_healthy
from cpkit.health.gate import gate_before
from cpkit.inventory.cluster import Cluster
from cpkit.kube import check_kubeconfig_path, monitor_api, write_kubeconfig
from cpkit.pki.authorities import AUTHORITIES, ETCD_CA
from cpkit.pki.kubeadm import CONTROLLER_FILES
from cpkit.pki.leaves import CONTROLLERS, EXPIRED, Renewal
from cpkit.runs.history import unfinished_target
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.in_progress import restore_in_progress
from cpkit.snapshot.leaves import DueLeaf, RenewalTarget, due_leaves, leaf_serials
from cpkit.snapshot.model import Snapshot
from cpkit.snapshot.restore import read_restore_facts

OPERATION = "rotate-certs"
RECOVER_PLAYBOOK = "renew_expired_certs.yml"
RECOVERY_TIMEOUT = 180.0


@dataclass(frozen=True)
class RotationPlan:
    target: RenewalTarget
    order: tuple[str, ...]  # workers come last, and are renewed together
    resumed: bool = False
    unknown: tuple[str, ...] = ()  # unreachable nodes
    at_once: bool = False  # renew on all nodes at once, because a cluster with expired certificates is already down
    refused: str = ""  # why the renewal cannot start now

    @property
    def restarts(self) -> bool:
        """Whether the controllers must restart.

        They keep using connections made with an expired certificate, and kubeadm's read theirs only at startup.
        """
        return any(
            leaf.name in CONTROLLER_FILES or (leaf.name in CONTROLLERS and leaf.why == EXPIRED)
            for leaf in self.target.leaves
        )


@dataclass
class RotateCertsResult:
    plan: RotationPlan
    directory: Path
    command: str  # the equivalent ansible-playbook command
    renewed: tuple[tuple[DueLeaf, str], ...] = ()  # with the new serial
    seconds: float = 0.0
    availability: str = ""
    kubeconfig: Path | None = None


def plan_rotation(cluster: Cluster, snapshot: Snapshot, options: RotateCertsOptions) -> RotationPlan:
    """Find the certificates that are due, including those that an interrupted run did not finish."""
    due, earlier = due_leaves(cluster, snapshot, options.renewal), unfinished_target(cluster.name, OPERATION)
    target, resumed = due, False
    if earlier:
        left = RenewalTarget.from_journal(earlier["nodes"]).left(snapshot)
        same = earlier["choice"] == options.choice and (options.renewal.everything or options.renewal.only)
        # The same options would select the already renewed certificates again, so add only nodes that are new.
        new = {node: leaves for node, leaves in due.nodes.items() if not same or node not in left.nodes}
        copies = any(facts.host is not None and facts.host.kept for facts in snapshot.control_plane.values())
        target, resumed = left.over(RenewalTarget(new)), bool(left.leaves) or copies
    waiting = pending_nodes(renewal_pass(target), snapshot)
    order = tuple(node for node in waiting if snapshot.nodes[node].host is not None)
    workers = tuple(node for node in snapshot.workers if target.nodes.get(node))
    unknown = tuple(name for name in (*snapshot.control_plane, *snapshot.workers) if name not in due.nodes)
    if not order and not workers and unknown:
        facts = snapshot.nodes[unknown[0]]
        raise Unreachable(f"cannot read the node's certificates: {facts.error}", node=facts.name, hint=facts.hint)
    _refuse_expired_cluster(target, snapshot)
    require_ca_keys(snapshot, order or (tuple(snapshot.control_plane) if workers else ()))
    gate = (
        gate_before(snapshot, order[0], allow_degraded=options.allow_degraded, ignore=FIXED_BY_ROTATION, restart=True)
        if order
        else ()
    )
    refused = next((f"{finding.node or 'cluster'}: {finding.text}" for finding in gate if finding.blocks), "")
    return RotationPlan(target, order + workers, resumed, unknown, refused=refused)


def _refuse_expired_cluster(target: RenewalTarget, snapshot: Snapshot) -> None:
    """Refuse a rolling renewal if it cannot work, because members with expired certificates cannot form a quorum."""
    total = len(snapshot.plan.members)
    unreachable = sum(bool(status.error) for status in snapshot.etcd.statuses.values())
    if any(leaf.why == EXPIRED for leaf in target.leaves) and 2 * unreachable >= total:
        text = f"certificates have expired, and {total - unreachable} of {total} etcd members are reachable"
        raise Refused(text, hint="Renew them on all nodes at once: cpkit rotate-certs --recover-expired")


def require_ca_keys(snapshot: Snapshot, nodes: tuple[str, ...], hint: str = "") -> None:
    """Refuse to sign certificates if a CA's key is not on the node."""
    request = snapshot.layout.unsupported.get("external-ca", "cpkit rotate-certs --csr-dir DIR")
    hint = hint or f"If you use an external CA, have it sign the certificates: {request}"
    signing = [path for path in AUTHORITIES if path != ETCD_CA[0] or not snapshot.plan.external_etcd]
    for node in nodes:
        for ca in snapshot.nodes[node].certificates:
            if ca.path in signing and ca.key == "absent":
                raise Refused(
                    f"cannot sign certificates: the private key of {short_path(ca.path)} is missing",
                    node=node,
                    hint=hint,
                )


def format_rotation_plan(cluster: str, plan: RotationPlan) -> str:
    head = "resuming the renewal of certificates" if plan.resumed else "certificates to renew"
    where = "on all nodes at once" if plan.at_once else "one node at a time"
    how = "restarting the controllers" if plan.restarts else "without a restart"
    lines = [f"{cluster}: {head}, {where}, {how}:"]
    width = max(map(len, plan.order), default=0)
    for node in plan.order:
        leaves = plan.target.nodes.get(node, {})
        reasons: dict[str, list[str]] = {}
        for name, due in leaves.items():
            reasons.setdefault(due.why, []).append(name)
        texts = [f"{format_leaves(names)}: {why}" for why, names in reasons.items()] or ["to be verified"]
        lines += [f"  {'' if number else node:{width}}  {text}" for number, text in enumerate(texts)]
    lines += [f"  unknown: {', '.join(plan.unknown)}"] if plan.unknown else []
    lines += [f"  Cannot start yet: {plan.refused}"] if plan.refused else []
    return "\n".join(lines)


def rotate_certs(
    cluster: Cluster, options: RotateCertsOptions, listener: Listener, *, confirm: Confirm
) -> RotateCertsResult:
    """Renew the certificates that are due, and finish an interrupted run. Without any work, no node is changed."""
    if options.kubeconfig:
        check_kubeconfig_path(options.kubeconfig, cluster.name, merge=options.merge)
    with open_change(cluster, OPERATION, listener) as plays:
        run = plays.run
        with plays.step("Read the state of the cluster"):
            snapshot = collect(cluster)
            plan = plan_rotation(cluster, snapshot, options)
        command = ansible.equivalent(ansible.play_on(cluster, ROTATE_PLAYBOOK, **_playbook_variables(options.renewal)))
        done = RotateCertsResult(plan, run.directory, command)
        if options.dry_run:
            return done
        if plan.order:
            confirm(format_rotation_plan(cluster.name, plan))
            unreachable = {name: facts.error for name, facts in snapshot.nodes.items() if facts.host is None}
            run.write("plan", nodes=plan.order, silent=unreachable, command=command)
            run.report(renewed=[], resumed=plan.resumed, command=command)
            with monitored(plays, monitor_api(cluster, nodes=True)) as monitor:
                _renew_leaves(plays, plan, options, snapshot)
                done.renewed = leaf_serials(plan.target, collect(cluster))
                run.report(renewed=format_renewed(done.renewed))
            done.availability = monitor.availability
        else:  # any earlier run's work is complete
            run.write("target", choice=options.choice, nodes={})
        run.write("finished")
        return _complete(cluster, options, done, run.started)


def _complete(
    cluster: Cluster, options: RotateCertsOptions, done: RotateCertsResult, began: float
) -> RotateCertsResult:
    if options.kubeconfig:
        write_kubeconfig(cluster, options.kubeconfig, merge=options.merge)
        done.kubeconfig = options.kubeconfig
    done.seconds = time.time() - began
    return done


def _renew_leaves(plays: Plays, plan: RotationPlan, options: RotateCertsOptions, snapshot: Snapshot) -> None:
    """Renew one node at a time, holding the cluster lock on every reachable node."""
    begun = False

    def renew(turn: Turn) -> None:
        nonlocal begun
        if not begun:  # a run that was refused before the first node leaves nothing to resume
            plays.run.write("target", choice=options.choice, nodes=plan.target.to_journal())
            begun = True
        plays.change_node(turn)

    reachable = [name for name, facts in snapshot.control_plane.items() if facts.host is not None]
    renewal, workers = renewal_pass(plan.target), [node for node in plan.order if node in snapshot.workers]
    with stop_after_node(plays.listener) as halt, plays.locked(",".join(reachable)):
        passes = [renewal, on_workers(renewal, workers, reachable)]
        run_passes(plays, passes, halt, change=renew, allow_degraded=options.allow_degraded)


def _playbook_variables(renewal: Renewal) -> dict[str, Any]:
    """Express the user's options as playbook variables, for running the playbook without cpkit."""
    variables: dict[str, Any] = {"certificates_renew": "all"} if renewal.everything else {}
    variables |= {"certificates_only": sorted(renewal.only)} if renewal.only else {}
    return variables | ({"certificates_days": int(renewal.days)} if renewal.days else {})


def format_renewed(renewed: tuple[tuple[DueLeaf, str], ...]) -> list[dict[str, str]]:
    return [{"node": leaf.node, "leaf": leaf.name, "old": leaf.serial, "new": new} for leaf, new in renewed]


def recover_expired_certificates(
    cluster: Cluster, options: RotateCertsOptions, listener: Listener, *, confirm: Confirm
) -> RotateCertsResult:
    """Renew certificates on all nodes at once, in a cluster that is down because they have expired."""
    if options.kubeconfig:
        check_kubeconfig_path(options.kubeconfig, cluster.name, merge=options.merge)
    with open_change(cluster, OPERATION, listener) as plays:
        run = plays.run
        with plays.step("Read the state of the cluster"):
            plan = _plan_recovery(cluster, collect(cluster))
        play = ansible.play_on(
            cluster,
            RECOVER_PLAYBOOK,
            limit=",".join(plan.target.nodes),
            certificates_target=plan.target.variables(),
            lock_during_restore=True,  # a restore cannot finish with expired certificates
        )
        done = RotateCertsResult(plan, run.directory, ansible.equivalent(replace(play, variables={})))
        if options.dry_run:
            return done
        confirm(format_rotation_plan(cluster.name, plan))
        try:
            with plays.step("Renew certificates on all nodes"):
                plays.apply(play)
        finally:
            plays.release_lock(play)
        if begun := restore_in_progress(read_restore_facts(cluster, ())):
            listener.say(f"A restore of {begun.backup} is in progress. Finish it now by running the restore again.")
        else:
            with plays.step("Wait until the cluster is healthy"):
                _wait_until_recovered(cluster, plan, listener)
        done.renewed = leaf_serials(plan.target, collect(cluster))
        run.write("finished")
        run.report(renewed=format_renewed(done.renewed), command=done.command)
        return _complete(cluster, options, done, run.started)


def _plan_recovery(cluster: Cluster, snapshot: Snapshot) -> RotationPlan:
    target, total = due_leaves(cluster, snapshot, Renewal()), len(snapshot.control_plane)
    unknown = tuple(name for name in (*snapshot.control_plane, *snapshot.workers) if name not in target.nodes)
    reachable = len(target.nodes.keys() & snapshot.control_plane.keys())
    if reachable <= total // 2:
        facts = snapshot.nodes[unknown[0]]
        text = f"{reachable} of {total} nodes are reachable, but {total // 2 + 1} are required: {facts.error}"
        raise Unreachable(text, node=facts.name, hint=facts.hint)
    for finding in judge(snapshot, ["certs.authorities"]):
        if finding.level == "fail":
            raise Refused(finding.text, node=finding.node, hint=finding.hint)
    for node in target.nodes:
        for ca in snapshot.nodes[node].certificates:
            if ca.path in AUTHORITIES and not ca.error and days_left(ca, snapshot.taken) <= 0:
                hint = (
                    "Check the node's clock. If it is correct, extend each CA using its existing key:\n"
                    "  openssl x509 -in ca.crt -signkey ca.key -days 3650 -out new.crt\n"
                    "  Install it as ca.crt on all nodes, restart etcd and kube-apiserver, and try again."
                )
                raise Refused(f"the CA {ca.path} itself has expired", node=node, hint=hint)
    if not any(leaf.why == EXPIRED for leaf in target.leaves):
        raise UsageError("no certificate has expired", hint="Renew without downtime: cpkit rotate-certs")
    order = tuple(node for node, leaves in target.nodes.items() if leaves)
    hint = "Temporarily put the CA keys on every control-plane node, because --csr-dir needs a running etcd."
    require_ca_keys(snapshot, tuple(node for node in order if node in snapshot.control_plane), hint)
    return RotationPlan(target, order, unknown=unknown, at_once=True)


def _wait_until_recovered(cluster: Cluster, plan: RotationPlan, listener: Listener) -> None:
    """Wait until the reachable nodes are healthy."""
    others = cluster.layout.addon_checks

    def check(snapshot: Snapshot) -> tuple[Finding, ...]:
        findings = (finding for finding in judge(snapshot) if finding.check not in others)
        return tuple(finding for finding in findings if finding.node not in plan.unknown)

    _, findings = wait_until_healthy(lambda: collect(cluster), check, deadline=RECOVERY_TIMEOUT, show=listener.status)
    raise_blocking(findings, "certificates are renewed, but the cluster is not healthy yet", "See: cpkit health")

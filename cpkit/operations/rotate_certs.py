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
    order: tuple[str, ...]  # the workers last, all at once
    resumed: bool = False
    unknown: tuple[str, ...] = ()  # nodes that did not answer
    at_once: bool = False  # on all nodes at the same time, as an expired cluster does not work anyway
    refused: str = ""  # why it cannot start now

    @property
    def restarts(self) -> bool:
        """Controllers hold connections open with an expired certificate until they are restarted.

        Those of kubeadm's read their certificate only when they start.
        """
        return any(
            each.name in CONTROLLER_FILES or (each.name in CONTROLLERS and each.why == EXPIRED)
            for each in self.target.leaves
        )


@dataclass
class RotateCertsResult:
    plan: RotationPlan
    directory: Path
    command: str  # does the same without cpkit
    renewed: tuple[tuple[DueLeaf, str], ...] = ()  # with the new serial
    seconds: float = 0.0
    availability: str = ""
    kubeconfig: Path | None = None


def plan_rotation(cluster: Cluster, snapshot: Snapshot, options: RotateCertsOptions) -> RotationPlan:
    """Find what is due, and what an interrupted run has left to do."""
    due, earlier = due_leaves(cluster, snapshot, options.renewal), unfinished_target(cluster.name, OPERATION)
    target, resumed = due, False
    if earlier:
        left = RenewalTarget.from_journal(earlier["nodes"]).left(snapshot)
        same = earlier["choice"] == options.choice and (options.renewal.everything or options.renewal.only)
        # The same choice would name again what the earlier run has renewed. Only nodes that it did not reach are new.
        new = {node: leaves for node, leaves in due.nodes.items() if not same or node not in left.nodes}
        copies = any(facts.host is not None and facts.host.kept for facts in snapshot.control_plane.values())
        target, resumed = left.over(RenewalTarget(new)), bool(left.leaves) or copies
    waiting = pending_nodes(renewal_pass(target), snapshot)
    order = tuple(node for node in waiting if snapshot.nodes[node].host is not None)
    workers = tuple(node for node in snapshot.workers if target.nodes.get(node))
    unknown = tuple(name for name in (*snapshot.control_plane, *snapshot.workers) if name not in due.nodes)
    if not order and not workers and unknown:
        facts = snapshot.nodes[unknown[0]]
        raise Unreachable(f"its certificates are unknown: {facts.error}", node=facts.name, hint=facts.hint)
    _refuse_expired_cluster(target, snapshot)
    require_ca_keys(snapshot, order or (tuple(snapshot.control_plane) if workers else ()))
    gate = (
        gate_before(snapshot, order[0], allow_degraded=options.allow_degraded, ignore=FIXED_BY_ROTATION, restart=True)
        if order
        else ()
    )
    refused = next((f"{found.node or 'cluster'}: {found.text}" for found in gate if found.blocks), "")
    return RotationPlan(target, order + workers, resumed, unknown, refused=refused)


def _refuse_expired_cluster(target: RenewalTarget, snapshot: Snapshot) -> None:
    """Refuse to go node by node where that cannot work: with expired certificates, members do not find together."""
    total, silent = len(snapshot.plan.members), sum(bool(each.error) for each in snapshot.etcd.statuses.values())
    if any(each.why == EXPIRED for each in target.leaves) and 2 * silent >= total:
        text = f"certificates have expired, and {total - silent} of {total} etcd members answer"
        raise Refused(text, hint="Renew them on all nodes at once: cpkit rotate-certs --recover-expired")


def require_ca_keys(snapshot: Snapshot, nodes: tuple[str, ...], hint: str = "") -> None:
    """Refuse to sign certificates where the key of a CA is kept elsewhere."""
    request = snapshot.layout.unsupported.get("external-ca", "cpkit rotate-certs --csr-dir FOLDER")
    hint = hint or f"If it is kept elsewhere on purpose, sign there: {request}"
    signing = [path for path in AUTHORITIES if path != ETCD_CA[0] or not snapshot.plan.external_etcd]
    for node in nodes:
        for each in snapshot.nodes[node].certificates:
            if each.path in signing and each.key == "absent":
                raise Refused(f"the key of {short_path(each.path)} is missing, so it cannot sign", node=node, hint=hint)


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
    """Renew what is due, and what an interrupted run has left. If nothing is, no node is touched."""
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
            silent = {name: facts.error for name, facts in snapshot.nodes.items() if facts.host is None}
            run.write("plan", nodes=plan.order, silent=silent, command=command)
            run.report(renewed=[], resumed=plan.resumed, command=command)
            with monitored(plays, monitor_api(cluster, nodes=True)) as seen:
                _renew_leaves(plays, plan, options, snapshot)
                done.renewed = leaf_serials(plan.target, collect(cluster))
                run.report(renewed=format_renewed(done.renewed))
            done.availability = seen.availability
        else:  # whatever an earlier run began is complete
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
    """Renew one node after the other, with the cluster's lock on every node that answers."""
    begun = False

    def turn(now: Turn) -> None:
        nonlocal begun
        if not begun:  # a run that was refused before the first node leaves nothing to resume
            plays.run.write("target", choice=options.choice, nodes=plan.target.to_journal())
            begun = True
        plays.change_node(now)

    reachable = [name for name, facts in snapshot.control_plane.items() if facts.host is not None]
    renewal, workers = renewal_pass(plan.target), [node for node in plan.order if node in snapshot.workers]
    with stop_after_node(plays.listener) as halt, plays.locked(",".join(reachable)):
        passes = [renewal, on_workers(renewal, workers, reachable)]
        run_passes(plays, passes, halt, change=turn, allow_degraded=options.allow_degraded)


def _playbook_variables(renewal: Renewal) -> dict[str, Any]:
    """The user's choice, for somebody who runs the playbook without cpkit."""
    variables: dict[str, Any] = {"certificates_renew": "all"} if renewal.everything else {}
    variables |= {"certificates_only": sorted(renewal.only)} if renewal.only else {}
    return variables | ({"certificates_days": int(renewal.days)} if renewal.days else {})


def format_renewed(renewed: tuple[tuple[DueLeaf, str], ...]) -> list[dict[str, str]]:
    return [{"node": each.node, "leaf": each.name, "old": each.serial, "new": new} for each, new in renewed]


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
            lock_during_restore=True,  # which cannot be finished with expired certificates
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
            listener.say(f"A restore of {begun.backup} is in progress. Finish it now, with the same command as before.")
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
    answering = len(target.nodes.keys() & snapshot.control_plane.keys())
    if answering <= total // 2:
        facts = snapshot.nodes[unknown[0]]
        text = f"{answering} of {total} nodes answer, {total // 2 + 1} are needed: {facts.error}"
        raise Unreachable(text, node=facts.name, hint=facts.hint)
    for found in judge(snapshot, ["certs.authorities"]):
        if found.level == "fail":
            raise Refused(found.text, node=found.node, hint=found.hint)
    for node in target.nodes:
        for each in snapshot.nodes[node].certificates:
            if each.path in AUTHORITIES and not each.error and days_left(each, snapshot.taken) <= 0:
                hint = (
                    "Is the node's clock right? If so, extend each CA with its own key:\n"
                    "  openssl x509 -in ca.crt -signkey ca.key -days 3650 -out new.crt\n"
                    "  Install it as ca.crt everywhere, restart etcd and kube-apiserver, and run this again."
                )
                raise Refused(f"the CA {each.path} has expired itself", node=node, hint=hint)
    if not any(each.why == EXPIRED for each in target.leaves):
        raise UsageError("no certificate has expired", hint="Renew without downtime: cpkit rotate-certs")
    order = tuple(node for node, leaves in target.nodes.items() if leaves)
    hint = "Put the keys of the CAs on every control-plane node until this is done: --csr-dir needs a running etcd."
    require_ca_keys(snapshot, tuple(node for node in order if node in snapshot.control_plane), hint)
    return RotationPlan(target, order, unknown=unknown, at_once=True)


def _wait_until_recovered(cluster: Cluster, plan: RotationPlan, listener: Listener) -> None:
    """Wait until all is well on the nodes that answered."""
    others = cluster.layout.addon_checks

    def check(snapshot: Snapshot) -> tuple[Finding, ...]:
        return tuple(each for each in judge(snapshot) if each.node not in plan.unknown and each.check not in others)

    _, found = wait_until_healthy(lambda: collect(cluster), check, deadline=RECOVERY_TIMEOUT, show=listener.status)
    raise_blocking(found, "certificates are renewed, but the cluster is not healthy yet", "See: cpkit health")

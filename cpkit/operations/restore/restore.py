"""Restore a cluster from a backup."""

import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from cpkit import ansible, kube
from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import Trust, find_backup
from cpkit.backup.contents import COMPARED_FILES, key_files
from cpkit.backup.keys import key_to_texts
from cpkit.backup.source import count_resources
from cpkit.backup.store import Store, open_store
from cpkit.backup.take import trust_own_backups
from cpkit.backup.verify import VerifiedBackup, verify_backup
from cpkit.binaries.cache import COREDNS, ETCD, FLANNEL, KUBERNETES, PAUSE
from cpkit.change.binaries import fetch_binaries
from cpkit.change.frame import monitored, open_change
from cpkit.change.plays import Plays, apply_roles
from cpkit.change.preflight import require_preflight, say_findings
from cpkit.errors import CpkitError, Refused
from cpkit.etcd.client import MemberClient, range_end
from cpkit.health.checks import CHECKS, Finding, judge, raise_blocking, wait_until_healthy
from cpkit.health.control_plane import ELECTED
from cpkit.health.kubelets import misregistered
from cpkit.health.quorum import leader
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import require_odd_control_plane
from cpkit.layout.paths import POLICY_UNIT
from cpkit.operations.restore.checks import (
    BY_HAND,
    MIB,
    RestoreOptions,
    check_kubeadm_servers,
    check_machines,
    cluster_without_lost,
    find_objections,
    format_other_machines,
    next_revision,
    refuse_other_restore,
    refuse_repeated_restore,
    restore_to_abort,
    wrong_revisions,
)
from cpkit.pki.leaves import KUBELET_CLIENT_BINDING
from cpkit.processes import secrets_descriptor
from cpkit.runs.run import Confirm, Listener, Meter, Run
from cpkit.snapshot.collect import collect
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.in_progress import RestoreInProgress, restore_in_progress
from cpkit.snapshot.model import Snapshot
from cpkit.snapshot.restore import ABORTING, RestoreFacts, read_restore_facts
from cpkit.text import join
from cpkit.waiting import scaled

PREPARE, RESTORE, ABORT = "Prepare the hosts", "Restore etcd on all nodes", "Roll back to the old data"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
RESUME = (
    "Run the same command again to resume. Until etcd has started on the restored data, you can\n"
    "  roll back instead: cpkit restore etcd --abort"
)


def format_plan(cluster: Cluster, options: "RestoreOptions", checked: "CheckedRestore") -> str:
    manifest, in_progress, width = checked.backup.manifest, checked.in_progress, max(map(len, checked.facts))
    created = f"{manifest.created:%Y-%m-%d %H:%M:%S} UTC"
    begin = "This finishes the restore of" if in_progress else f"This restores {cluster.name} from"
    keys = "an unknown number of" if manifest.keys is None else manifest.keys
    lines = [
        f"{begin} {manifest.name}",
        f"  revision {manifest.revision} of {created}, {keys} keys",
        f"  Kubernetes {manifest.kubernetes}, etcd {manifest.etcd}",
        f"  {Trust(cluster.spec.backup_signers).describe(manifest)}",
        f"  All writes since {created} will be lost, including objects, tokens, and leases.",
        "  The API is unavailable during the restore. Clients relist afterward.",
        "",
    ]
    for node, facts in checked.facts.items():
        stage = in_progress.stages[node] if in_progress else ""
        data = f"{facts.data_size / MIB:.1f} MiB of data, moved aside" if facts.member else "no data yet"
        data += f" ({facts.storage.data_dir})" if facts.storage.data_dir else ""
        lines.append(f"  {node:{width}}  {f'reached stage {stage}' if stage else data}")
    text = "\n".join(lines) + format_other_machines(cluster, manifest)
    if checked.unprepared:
        text += f"\n\n  First, binaries, units, and the backup's keys are installed on {join(checked.unprepared)}."
    if options.lost:
        text += (
            f"\n\n  Permanently lost: {join(sorted(options.lost))}. A lost node must never start with its old data."
            "\n  It remains an etcd member, so replace it after the restore."
        )
    return text


# A restore does not renew certificates, so it does not wait for their checks.
ALL_CHECKS = tuple(name for name in CHECKS if not name.startswith("certs."))
ETCD_CHECKS = ("etcd.quorum", "etcd.members", "etcd.leader", "etcd.lag", "etcd.hash")
ETCD_TIMEOUT, CLUSTER_TIMEOUT, CALL_TIMEOUT = 60.0, 90.0, 30.0
LEASES = b"/registry/leases/kube-system/"
# Leases of the API servers and controllers in the backup. New instances would wait for them to expire.
STALE = (b"/registry/masterleases/", b"/registry/peerserverleases/", LEASES + b"apiserver-")
ELECTIONS = tuple(LEASES + name.encode() for name in ELECTED)
EXPIRING = ("masterleases", "peerserverleases", "events", "events.k8s.io/events", "leases")


@dataclass(frozen=True)
class RestoreCheck:
    """Check etcd on the restored data, and then the whole cluster."""

    cluster: Cluster
    listener: Listener
    lost: frozenset[str] = frozenset()

    def check_etcd(self, manifest: Manifest, expected: int) -> int:
        """Require a healthy etcd at the expected revision with the manifest's key counts, and delete stale leases."""
        snapshot, findings = self._wait(ETCD_CHECKS, ETCD_TIMEOUT)
        revisions = {name: status.revision for name, status in snapshot.etcd.statuses.items() if not status.error}
        if wrong := wrong_revisions(expected, {name: revisions[name] for name in revisions if name not in self.lost}):
            raise CpkitError(
                f"etcd is not using the restored data, which has revision {expected}: {join(wrong)}",
                hint="Check which data directory etcd uses on those nodes.",
            )
        raise_blocking(findings, "etcd started on the restored data, but is not healthy", "See: cpkit health")
        node = next(node for node in self.cluster.control_plane if node.name == leader(snapshot))
        with open_member(node, timeout=CALL_TIMEOUT) as client:
            revision = client.probe()
            for alarm in client.alarms():  # these come from the backup; etcd raises them again if they still apply
                client.disarm(alarm)
            if _api_server_runs(snapshot):
                self.listener.say("an API server is already running, so the number of keys may have changed")
                return revision
            counts = count_resources(client, revision, uncounted=manifest.uncounted)
            wrong = wrong_counts(manifest, counts)
            if wrong:
                raise CpkitError(
                    f"the object counts in etcd differ from the backup's: {'; '.join(wrong[:3])}",
                    hint=f"Test the backup: cpkit backup verify {manifest.name} --drill",
                )
            deleted = _delete_stale_leases(client)
        self.listener.say(f"{sum(counts.values())} keys, matching the backup; deleted {deleted} stale leases")
        return revision

    def check_cluster(self) -> tuple[Finding, ...]:
        text = f"etcd is running, but the cluster is not healthy after {scaled(CLUSTER_TIMEOUT):.0f} s"
        _, findings = self._wait(ALL_CHECKS, CLUSTER_TIMEOUT)
        raise_blocking(findings, text, "See: cpkit health")
        return findings

    def _wait(self, checks: tuple[str, ...], timeout: float) -> tuple[Snapshot, tuple[Finding, ...]]:
        def check(snapshot: Snapshot) -> tuple[Finding, ...]:
            return tuple(finding for finding in judge(snapshot, checks) if self._counts(finding))

        return wait_until_healthy(lambda: collect(self.cluster), check, deadline=timeout, show=self.listener.status)

    def _counts(self, finding: Finding) -> bool:
        """Whether to wait for a finding. Lost nodes and the load balancers that miss them cannot recover."""
        if finding.check in self.cluster.layout.addon_checks:
            return False
        return not self.lost or (finding.node not in self.lost and not finding.check.startswith("lb."))


def wrong_counts(manifest: Manifest, counts: Mapping[str, int]) -> list[str]:
    """List the resources whose key count differs from the manifest, allowing for writes during the backup."""
    if manifest.resources is None:
        return []
    wrong, expected = [], manifest.resources
    for name in sorted({*expected, *counts}):
        before, now = expected.get(name, 0), counts.get(name, 0)
        expired = name in EXPIRING and now < before
        if abs(before - now) > manifest.newer and not expired:
            wrong.append(f"{name}: {now} of {before}")
    return wrong


def _delete_stale_leases(client: MemberClient) -> int:
    ranges = [(prefix, range_end(prefix)) for prefix in STALE] + [(key, key + b"\0") for key in ELECTIONS]
    stale = [key for start, end in ranges for key in client.keys(start, end, revision=0, limit=1000)]
    for key in stale:
        client.etcd3.delete(key)
    return len(stale)


def _api_server_runs(snapshot: Snapshot) -> bool:
    hosts = (facts.host for facts in snapshot.control_plane.values() if facts.host)
    units = (host.units["kube-apiserver"] for host in hosts if "kube-apiserver" in host.units)
    return any(unit.state not in ("inactive", "failed") for unit in units)


@dataclass(frozen=True)
class RestoreResult:
    backup: str
    revision: int  # the backup's revision
    now: int  # etcd's revision after the restore
    resumed: bool
    seconds: float
    findings: tuple[Finding, ...]
    availability: str
    aside: tuple[str, ...]  # where the old data is
    directory: Path


@dataclass(frozen=True)
class CheckedRestore:
    """A verified backup, and the nodes that passed the checks for it."""

    backup: VerifiedBackup
    facts: dict[str, RestoreFacts]
    in_progress: RestoreInProgress | None
    unprepared: tuple[str, ...]  # nodes that lack binaries, units, or keys
    revision: int  # the restored data's revision, the same on every member


def restore_etcd(cluster: Cluster, options: RestoreOptions, listener: Listener, *, confirm: Confirm) -> RestoreResult:
    """Restore a backup on all nodes at once, or finish an interrupted restore."""
    with open_store(options.location) as store, open_change(cluster, "restore", listener, hint=RESUME) as plays:
        checked = _check_everything(plays, options, store)
        plan = format_plan(cluster, options, checked)
        if options.dry_run:
            listener.say(plan)
            return _result(plays.run, checked)
        confirm(plan)
        now = read_restore_facts(cluster_without_lost(cluster, options.lost), COMPARED_FILES)
        if any(_what_others_change(now[name]) != _what_others_change(was) for name, was in checked.facts.items()):
            raise Refused("the nodes have changed since they were checked", hint="Run the same command again.")
        return carry_out(plays, options, checked)


def _what_others_change(facts: RestoreFacts) -> tuple[object, ...]:
    """Return the facts that only another run changes. An interrupted run's task may still advance the stage."""
    marker = facts.marker
    progress = marker and (marker.restore, marker.under_way, marker.stage == ABORTING)
    return facts.error, facts.digests, facts.storage, facts.duplicate_manifests, progress


def _check_everything(plays: Plays, options: RestoreOptions, store: Store) -> CheckedRestore:
    """Run every check that is possible before anything is stopped."""
    cluster, listener, step = plays.cluster, plays.listener, plays.step
    left = cluster_without_lost(cluster, options.lost)
    with step("Check the nodes"):
        facts = read_restore_facts(left, COMPARED_FILES)
        in_progress = restore_in_progress(facts)
        manifest = options.backup
        if in_progress and not options.named and in_progress.backup != manifest.name:
            manifest = find_backup(store, in_progress.backup)
            if not Trust(cluster.spec.backup_signers).accepts(manifest):
                raise Refused(
                    f"a restore of {manifest.name} is in progress, and that backup has no valid signature",
                    hint="To finish it, pass the backup by name. To roll back: cpkit restore etcd --abort",
                )
        if not (in_progress or options.again):
            refuse_repeated_restore(facts, manifest.name, named=options.named)
    with step(f"Verify {manifest.name}"):
        advance = Meter(listener, manifest.snapshot.size).advance
        backup = verify_backup(store, manifest, options.key, advance=advance)
    with step("Check that the backup can be restored here"):
        refuse_other_restore(in_progress, manifest.name, facts)
        snapshot = collect(left)
        validity = judge(snapshot, ["certs.valid"])
        objections = (
            *check_machines(cluster, manifest, options),
            *find_objections(cluster, backup, facts, in_progress),
            *check_kubeadm_servers(backup, snapshot),
            *(finding for finding in validity if finding.level == "fail" and finding.node in facts),
        )
        say_findings(objections, listener)
        raise_blocking(objections, "the backup cannot be restored now", "Nothing was changed.")
    unprepared = tuple(name for name, node in facts.items() if node.lacking)
    if not cluster.layout.managed:
        fetch_binaries(cluster, listener, only=[ETCD])  # for etcdutl
    elif unprepared:
        with step("Run the preflight checks"):
            require_odd_control_plane(len(cluster.control_plane))
            kube.check_kubeconfig_path(kube.default_kubeconfig_path(cluster.name), cluster.name, merge=False)
            require_preflight(left, listener, ignore=options.ignore)
    if in_progress:
        revision = in_progress.revision
    else:
        known = [manifest.revision, *(node.marker.revision for node in facts.values() if node.marker)]
        known += [status.revision for status in snapshot.etcd.statuses.values()]
        revision = next_revision(time.time(), known)
    return CheckedRestore(backup, facts, in_progress, unprepared, revision)


def carry_out(plays: Plays, options: RestoreOptions, checked: CheckedRestore) -> RestoreResult:
    """Prepare the nodes, restore and check etcd, start the API servers, and check the cluster."""
    cluster, run, listener = plays.cluster, plays.run, plays.listener
    in_progress, manifest = checked.in_progress, checked.backup.manifest
    restore = (
        in_progress.restore
        if in_progress
        else f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(2)}"
    )
    run.write("target", restore=restore, backup=manifest.name, resumed=bool(in_progress))
    check = RestoreCheck(cluster, listener, options.lost)
    run.report(backup=asdict(manifest), restore=restore, resumed=bool(in_progress), revision=0, findings=[])
    monitor = None
    with suppress(CpkitError):  # there may be no API yet
        monitor = kube.monitor_api(cluster)
    with monitored(plays, monitor) as monitoring, _report_old_data(plays, options) as aside:
        with secrets_descriptor(key_to_texts(options.key)) as descriptor:
            plays = replace(plays, keep_open=(descriptor,))
            play = _restore_play(cluster, options, checked, restore, descriptor)
            with plays.unlocked_at_a_failure(play):
                if checked.unprepared:
                    with plays.step(PREPARE):
                        _prepare_nodes(plays, checked, play)
                with plays.step(RESTORE):
                    plays.apply(replace(play, tags="etcd"))
                with _abortable_on_failure(plays, play), plays.step("Check etcd"):
                    revision = check.check_etcd(manifest, checked.revision)
                    run.report(revision=revision)
                with plays.step("Start the API servers and the controllers"):
                    plays.apply(replace(play, tags="control_plane"))
            if gone := sorted(set(manifest.nodes) - {node.name for node in cluster.nodes}):
                with plays.step(f"Delete the old Node objects {join(gone)}"):
                    _delete_nodes(cluster_without_lost(cluster, options.lost), gone)
            snapshot = collect(cluster)
            if cluster.layout.managed and _lacks_kubelets(snapshot):
                with plays.step("Start the kubelets on new hosts"):
                    fetch_binaries(cluster, listener)
                    apply_roles(plays, ansible.play_on(cluster, "site.yml").without(options.lost))
            if _policies_lack_rights(cluster_without_lost(cluster, options.lost), snapshot):
                with plays.step("Allow nodes to read NetworkPolicies again"), plays.locked(play.limit):
                    plays.play("steps/addons.yml", limit=play.limit)
            # Nodes that joined after the backup, or that had a different Pod CIDR at the time.
            if changed := [name for name in snapshot.nodes if cluster.layout.managed and misregistered(snapshot, name)]:
                with plays.step(f"Register {join(changed)} again"), plays.locked(play.limit):
                    plays.play("steps/register.yml", limit=",".join(changed))
        with plays.step("Check the cluster"):
            findings = check.check_cluster()
            if cluster.layout.managed:
                _let_api_servers_use_kubelets(cluster_without_lost(cluster, options.lost))
            run.report(findings=[asdict(finding) for finding in findings if finding.level != "ok"])
        kubeconfig = kube.default_kubeconfig_path(cluster.name)
        if checked.unprepared or not kubeconfig.exists():
            kube.write_kubeconfig(cluster, kubeconfig, merge=False)
        trust_own_backups(cluster_without_lost(cluster, options.lost), listener)
        run.write("finished")
    result = _result(run, checked)
    return replace(result, now=revision, findings=findings, availability=monitoring.availability, aside=tuple(aside))


@contextmanager
def _abortable_on_failure(plays: Plays, play: ansible.Play) -> Iterator[None]:
    """If the restored data fails its check before any API server has used it, allow `--abort` again."""
    try:
        yield
    except CpkitError as error:
        back = "The API is down. To return to the old data: cpkit restore etcd --abort"
        try:
            plays.apply(replace(play, playbook="steps/restore_reject.yml"))
        except CpkitError:
            back = f"To return to the old data, {BY_HAND}."
        error.hint = f"{error.hint}\n  After fixing the cause, run the same command again.\n  {back}".strip()
        raise


@contextmanager
def _report_old_data(plays: Plays, options: RestoreOptions) -> Iterator[list[str]]:
    """Report where the old data is, however the restore ends. The yielded list is filled on exit."""
    aside: list[str] = []
    try:
        yield aside
    finally:
        aside += _old_data(cluster_without_lost(plays.cluster, options.lost))
        plays.run.report(aside=aside)


def _result(run: Run, checked: CheckedRestore) -> RestoreResult:
    manifest = checked.backup.manifest
    seconds = time.time() - run.started
    return RestoreResult(
        manifest.name, manifest.revision, 0, bool(checked.in_progress), seconds, (), "", (), run.directory
    )


def _let_api_servers_use_kubelets(cluster: Cluster) -> None:
    """Create the API servers' kubelet RBAC binding, which backups from earlier releases lack."""
    try:
        kube.kubectl(cluster, "create", "clusterrolebinding", *KUBELET_CLIENT_BINDING)
    except CpkitError as error:
        if "already exists" not in str(error):
            raise


def _delete_nodes(cluster: Cluster, names: Sequence[str]) -> None:
    """Delete the Node objects and Pods of lost hosts, so that the Pods are rescheduled immediately.

    The names come from the manifest, which anyone with write access to the backup location could have written.
    Therefore only nodes with the control-plane label in the restored data are deleted.
    """
    listed = kube.kubectl(cluster, "get", "nodes", f"--selector={CONTROL_PLANE_LABEL}", "--output=name").split()
    names = [name for name in names if f"node/{name}" in listed]
    if names:
        kube.kubectl(cluster, "delete", "nodes", "--ignore-not-found", names=names)
    for name in names:
        selector = f"--field-selector=spec.nodeName={name}"
        kube.kubectl(cluster, "delete", "pods", "--all-namespaces", selector, "--force", "--grace-period=0")


def _policies_lack_rights(cluster: Cluster, snapshot: Snapshot) -> bool:
    """Whether the backup lacks the NetworkPolicy controller's RBAC binding, so its rules would go stale."""
    enforcing = any(facts.host and POLICY_UNIT in facts.host.units for facts in snapshot.nodes.values())
    words = ("get", "clusterrolebinding", "cpkit:network-policy", "--ignore-not-found")
    return enforcing and not kube.kubectl(cluster, *words)


def _lacks_kubelets(snapshot: Snapshot) -> bool:
    """Whether a host is new, and so far has only what the restore needed."""
    units = (facts.host.units.get("kubelet") for facts in snapshot.kubelets.values() if facts.host)
    return any(unit.loaded == "not-found" for unit in units if unit)


def _old_data(cluster: Cluster) -> tuple[str, ...]:
    with suppress(CpkitError):
        facts = read_restore_facts(cluster, ())
        return tuple(f"{name}:{node.marker.aside}" for name, node in facts.items() if node.marker and node.marker.aside)
    return ()


def _restore_play(
    cluster: Cluster, options: RestoreOptions, checked: CheckedRestore, restore: str, key_descriptor: int
) -> ansible.Play:
    return ansible.play_on(
        cluster,
        "restore.yml",
        limit="control_plane",
        lock_during_restore=True,
        etcd_restore_id=restore,
        etcd_restore_data_dirs={name: facts.storage.data_dir for name, facts in checked.facts.items()},
        etcd_restore_store=options.location,
        etcd_restore_backup=checked.backup.manifest.name,
        etcd_restore_sha256=checked.backup.snapshot.sha256,
        etcd_restore_size=checked.backup.snapshot.size,
        etcd_restore_backup_revision=checked.backup.manifest.revision,
        etcd_restore_revision=checked.revision,
        etcd_restore_key_descriptor=key_descriptor,
        etcd_restore_lost=sorted(options.lost),
    ).without(options.lost)


def _prepare_nodes(plays: Plays, checked: CheckedRestore, play: ansible.Play) -> None:
    """Install binaries, units, and the backup's keys. Start nothing that serves data."""
    fetch_binaries(plays.cluster, plays.listener, only=[KUBERNETES, ETCD, FLANNEL, COREDNS, PAUSE])  # no runtime yet
    with secrets_descriptor(key_files(checked.backup)) as descriptor:
        more = {"etcd_restore_files_descriptor": descriptor, "etcd_restore_lacking": checked.unprepared}
        preparing = replace(play, tags="prepare", limit="all", variables={**play.variables, **more})
        replace(plays, keep_open=(descriptor,)).apply(preparing.without(play.variables["etcd_restore_lost"]))


def abort_restore(
    cluster: Cluster,
    listener: Listener,
    *,
    confirm: Confirm,
    lost: frozenset[str] = frozenset(),
) -> RestoreInProgress:
    """Roll an interrupted restore back to the old data, unless etcd has started on the new data."""
    with open_change(cluster, "restore-abort", listener, hint=RESUME) as plays:
        left = cluster_without_lost(cluster, lost)
        with plays.step("Check the nodes"):
            facts = read_restore_facts(left, ())
            in_progress = restore_to_abort(restore_in_progress(facts), facts)
        stages = "\n".join(f"  {name}  reached stage {stage or 'none'}" for name, stage in in_progress.stages.items())
        confirm(f"This rolls {cluster.name} back to before the restore of {in_progress.backup}:\n{stages}")
        facts = read_restore_facts(left, ())
        restore_to_abort(restore_in_progress(facts), facts)  # another run may have finished it during the prompt
        play = ansible.play_on(
            cluster,
            "restore_abort.yml",
            limit="control_plane",
            lock_during_restore=True,
            etcd_restore_id=in_progress.restore,
            etcd_restore_lost=sorted(lost),
        ).without(lost)
        with plays.step(ABORT), plays.unlocked_at_a_failure(play):
            plays.apply(play)
        if any(node.member for node in read_restore_facts(left, ()).values()):
            with plays.step("Check the cluster"):
                RestoreCheck(cluster, listener, lost).check_cluster()
        plays.run.report(restore=in_progress.restore, backup=in_progress.backup, stages=in_progress.stages)
        return in_progress

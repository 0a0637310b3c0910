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
from cpkit.runs.run import Confirm, Listener, Meter, Run, step_reporter
from cpkit.snapshot.collect import collect
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.in_progress import RestoreInProgress, restore_in_progress
from cpkit.snapshot.model import Snapshot
from cpkit.snapshot.restore import ABORTING, RestoreFacts, read_restore_facts
from cpkit.text import join
from cpkit.waiting import scaled

PREPARE, RESTORE, ABORT = "Prepare the machines", "Restore etcd on all nodes", "Go back to the old data"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
RESUME = (
    "Run the same command again to continue. As long as etcd has not started on the restored data, you\n"
    "  can go back instead: cpkit restore etcd --abort"
)


def format_plan(cluster: Cluster, options: "RestoreOptions", checked: "CheckedRestore") -> str:
    manifest, found, width = checked.backup.manifest, checked.found, max(map(len, checked.facts))
    created = f"{manifest.created:%Y-%m-%d %H:%M:%S} UTC"
    begin = "This finishes the restore of" if found else f"This restores {cluster.name} from"
    keys = "an unknown number of" if manifest.keys is None else manifest.keys
    lines = [
        f"{begin} {manifest.name}",
        f"  revision {manifest.revision} of {created}, {keys} keys",
        f"  Kubernetes {manifest.kubernetes}, etcd {manifest.etcd}",
        f"  {Trust(cluster.spec.backup_signers).describe(manifest)}",
        f"  Everything written since {created} is undone: objects, tokens, leases.",
        "  The API will be unavailable meanwhile; clients relist.",
        "",
    ]
    for node, facts in checked.facts.items():
        stage = found.stages[node] if found else ""
        data = f"{facts.data_size / MIB:.1f} MiB of data, moved aside" if facts.member else "no data yet"
        data += f" ({facts.storage.data_dir})" if facts.storage.data_dir else ""
        lines.append(f"  {node:{width}}  {f'reached stage {stage}' if stage else data}")
    text = "\n".join(lines) + format_other_machines(cluster, manifest)
    if checked.unprepared:
        text += f"\n\n  First, binaries, units and the backup's keys are installed on {join(checked.unprepared)}."
    if options.lost:
        text += (
            f"\n\n  Lost for good: {join(sorted(options.lost))}. Such a node must never come back with its old data. It"
            "\n  stays a member; replace it afterwards."
        )
    return text


# A restore renews no certificate, so one that expires soon does not count against it.
ALL_CHECKS = tuple(name for name in CHECKS if not name.startswith("certs."))
ETCD_CHECKS = ("etcd.quorum", "etcd.members", "etcd.leader", "etcd.lag", "etcd.hash")
ETCD_TIMEOUT, CLUSTER_TIMEOUT, CALL_TIMEOUT = 60.0, 90.0, 30.0
LEASES = b"/registry/leases/kube-system/"
# Leases of API servers and controllers that no longer run; new ones would wait for them to expire.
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
                f"etcd does not run on the restored data, which has revision {expected}: {join(wrong)}",
                hint="Check which data directory etcd uses there.",
            )
        raise_blocking(findings, "etcd runs on the restored data, but is not healthy", "See: cpkit health")
        node = next(node for node in self.cluster.control_plane if node.name == leader(snapshot))
        with open_member(node, timeout=CALL_TIMEOUT) as client:
            revision = client.probe()
            for alarm in client.alarms():  # the backup's; etcd raises it again if there is a reason
                client.disarm(alarm)
            if _api_server_runs(snapshot):
                self.listener.say("an API server runs already, so the number of keys may have changed")
                return revision
            counts = count_resources(client, revision, uncounted=manifest.uncounted)
            wrong = wrong_counts(manifest, counts)
            if wrong:
                raise CpkitError(
                    f"etcd holds other numbers of objects than the backup: {'; '.join(wrong[:3])}",
                    hint=f"Test the backup: cpkit backup verify {manifest.name} --drill",
                )
            deleted = _delete_stale_leases(client)
        self.listener.say(f"{sum(counts.values())} keys, as in the backup; deleted {deleted} stale leases")
        return revision

    def check_cluster(self) -> tuple[Finding, ...]:
        text = f"etcd runs, but the cluster is not healthy after {scaled(CLUSTER_TIMEOUT):.0f} s"
        _, findings = self._wait(ALL_CHECKS, CLUSTER_TIMEOUT)
        raise_blocking(findings, text, "See: cpkit health")
        return findings

    def _wait(self, checks: tuple[str, ...], timeout: float) -> tuple[Snapshot, tuple[Finding, ...]]:
        def check(snapshot: Snapshot) -> tuple[Finding, ...]:
            return tuple(each for each in judge(snapshot, checks) if self._counts(each))

        return wait_until_healthy(lambda: collect(self.cluster), check, deadline=timeout, show=self.listener.status)

    def _counts(self, finding: Finding) -> bool:
        """A lost node is unhealthy, and so are the balancers that miss it."""
        if finding.check in self.cluster.layout.addon_checks:
            return False
        return not self.lost or (finding.node not in self.lost and not finding.check.startswith("lb."))


def wrong_counts(manifest: Manifest, counts: Mapping[str, int]) -> list[str]:
    """List resources with another number of keys than the manifest says, but for what was written as it was taken."""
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
    revision: int  # of the backup
    now: int  # of etcd after the restore
    resumed: bool
    seconds: float
    findings: tuple[Finding, ...]
    availability: str
    aside: tuple[str, ...]  # where the old data is
    directory: Path


@dataclass(frozen=True)
class CheckedRestore:
    """A backup, and the nodes it may be restored on."""

    backup: VerifiedBackup
    facts: dict[str, RestoreFacts]
    found: RestoreInProgress | None
    unprepared: tuple[str, ...]  # nodes that lack binaries, units or keys
    revision: int  # of the restored data, the same on every member


def restore_etcd(cluster: Cluster, options: RestoreOptions, listener: Listener, *, confirm: Confirm) -> RestoreResult:
    """Restore a backup on all nodes at once, or finish an interrupted restore."""
    with open_store(options.location) as store, open_change(cluster, "restore", listener, hint=RESUME) as plays:
        run = plays.run
        checked = _check_everything(cluster, options, listener, store, run)
        plan = format_plan(cluster, options, checked)
        if options.dry_run:
            listener.say(plan)
            return _result(run, checked)
        confirm(plan)
        now = read_restore_facts(cluster_without_lost(cluster, options.lost), COMPARED_FILES)
        if any(_what_others_change(now[name]) != _what_others_change(was) for name, was in checked.facts.items()):
            raise Refused("the nodes have changed since they were checked", hint="Run the same command again.")
        return carry_out(plays, options, checked)


def _what_others_change(facts: RestoreFacts) -> tuple[object, ...]:
    """What only another run changes on a node; a task of an interrupted one may still reach its next stage."""
    marker = facts.marker
    progress = marker and (marker.restore, marker.under_way, marker.stage == ABORTING)
    return facts.error, facts.digests, facts.storage, facts.duplicate_manifests, progress


def _check_everything(
    cluster: Cluster, options: RestoreOptions, listener: Listener, store: Store, run: Run
) -> CheckedRestore:
    """Check all that can be known before anything is stopped."""
    step = step_reporter(run, listener)
    left = cluster_without_lost(cluster, options.lost)
    with step("Check the nodes"):
        facts = read_restore_facts(left, COMPARED_FILES)
        found = restore_in_progress(facts)
        manifest = options.backup
        if found and not options.named and found.backup != manifest.name:
            manifest = find_backup(store, found.backup)
            if not Trust(cluster.spec.backup_signers).accepts(manifest):
                raise Refused(
                    f"a restore of {manifest.name} is in progress, and that backup has no valid signature",
                    hint="To finish it, pass that name instead of latest. To go back: cpkit restore etcd --abort",
                )
        if not (found or options.again):
            refuse_repeated_restore(facts, manifest.name, named=options.named)
    with step(f"Verify {manifest.name}"):
        advance = Meter(listener, manifest.snapshot.size).advance
        backup = verify_backup(store, manifest, options.key, advance=advance)
    with step("Check that it can be restored here"):
        refuse_other_restore(found, manifest.name, facts)
        snapshot = collect(left)
        objections = (
            *check_machines(cluster, manifest, options),
            *find_objections(cluster, backup, facts, found),
            *check_kubeadm_servers(backup, snapshot),
            *(each for each in judge(snapshot, ["certs.valid"]) if each.level == "fail" and each.node in facts),
        )
        say_findings(objections, listener)
        raise_blocking(objections, "it cannot be restored now", "Nothing was changed.")
    unprepared = tuple(name for name, each in facts.items() if each.lacking)
    if not cluster.layout.managed:
        fetch_binaries(cluster, listener, only=[ETCD])  # for etcdutl
    elif unprepared:
        with step("Run the preflight checks"):
            require_odd_control_plane(len(cluster.control_plane))
            kube.check_kubeconfig_path(kube.default_kubeconfig_path(cluster.name), cluster.name, merge=False)
            require_preflight(left, listener, ignore=options.ignore)
    if found:
        revision = found.revision
    else:
        known = [manifest.revision, *(each.marker.revision for each in facts.values() if each.marker)]
        known += [status.revision for status in snapshot.etcd.statuses.values()]
        revision = next_revision(time.time(), known)
    return CheckedRestore(backup, facts, found, unprepared, revision)


def carry_out(plays: Plays, options: RestoreOptions, checked: CheckedRestore) -> RestoreResult:
    """Change the nodes: prepare, restore etcd, check it, start the API servers, check the cluster."""
    cluster, run, listener = plays.cluster, plays.run, plays.listener
    found, manifest = checked.found, checked.backup.manifest
    restore = found.restore if found else f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(2)}"
    run.write("target", restore=restore, backup=manifest.name, resumed=bool(found))
    check = RestoreCheck(cluster, listener, options.lost)
    run.report(backup=asdict(manifest), restore=restore, resumed=bool(found), revision=0, findings=[])
    monitor = None
    with suppress(CpkitError):  # there may be no API yet
        monitor = kube.monitor_api(cluster)
    with monitored(plays, monitor) as seen, _report_old_data(plays, options) as aside:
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
                with plays.step(f"Delete the Nodes {join(gone)} of the backup"):
                    _delete_nodes(cluster_without_lost(cluster, options.lost), gone)
            snapshot = collect(cluster)
            if cluster.layout.managed and _lacks_kubelets(snapshot):
                with plays.step("Start the kubelets of new machines"):
                    fetch_binaries(cluster, listener)
                    apply_roles(plays, ansible.play_on(cluster, "site.yml").without(options.lost))
            if _policies_lack_rights(cluster_without_lost(cluster, options.lost), snapshot):
                with plays.step("Let the Nodes read NetworkPolicies again"), plays.locked(play.limit):
                    plays.play("steps/addons.yml", limit=play.limit)
            # Nodes that joined after the backup, or that had other addresses for their Pods then.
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
    return replace(result, now=revision, findings=findings, availability=seen.availability, aside=tuple(aside))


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
    """Report where the old data is, however the restore ends; the list has it afterwards."""
    aside: list[str] = []
    try:
        yield aside
    finally:
        aside += _old_data(cluster_without_lost(plays.cluster, options.lost))
        plays.run.report(aside=aside)


def _result(run: Run, checked: CheckedRestore) -> RestoreResult:
    manifest = checked.backup.manifest
    seconds = time.time() - run.started
    return RestoreResult(manifest.name, manifest.revision, 0, bool(checked.found), seconds, (), "", (), run.directory)


def _let_api_servers_use_kubelets(cluster: Cluster) -> None:
    """Bind them to their role, which backups of earlier releases lack: their API servers were administrators."""
    try:
        kube.kubectl(cluster, "create", "clusterrolebinding", *KUBELET_CLIENT_BINDING)
    except CpkitError as error:
        if "already exists" not in str(error):
            raise


def _delete_nodes(cluster: Cluster, names: Sequence[str]) -> None:
    """Have the Pods of lost machines start elsewhere at once.

    The names are the manifest's, which anybody may have written who can write to the store. So only Nodes that the
    restored data has in the control plane are deleted.
    """
    listed = kube.kubectl(cluster, "get", "nodes", f"--selector={CONTROL_PLANE_LABEL}", "--output=name").split()
    names = [name for name in names if f"node/{name}" in listed]
    if names:
        kube.kubectl(cluster, "delete", "nodes", "--ignore-not-found", names=names)
    for name in names:
        its = f"--field-selector=spec.nodeName={name}"
        kube.kubectl(cluster, "delete", "pods", "--all-namespaces", its, "--force", "--grace-period=0")


def _policies_lack_rights(cluster: Cluster, snapshot: Snapshot) -> bool:
    """Whether the backup is older than the enforcing of policies, whose rules would then stay as they are."""
    enforcing = any(facts.host and POLICY_UNIT in facts.host.units for facts in snapshot.nodes.values())
    words = ("get", "clusterrolebinding", "cpkit:network-policy", "--ignore-not-found")
    return enforcing and not kube.kubectl(cluster, *words)


def _lacks_kubelets(snapshot: Snapshot) -> bool:
    """Whether a machine is new, and has what the restore needed alone."""
    found = (facts.host.units.get("kubelet") for facts in snapshot.kubelets.values() if facts.host)
    return any(unit.loaded == "not-found" for unit in found if unit)


def _old_data(cluster: Cluster) -> tuple[str, ...]:
    with suppress(CpkitError):
        facts = read_restore_facts(cluster, ())
        return tuple(f"{name}:{each.marker.aside}" for name, each in facts.items() if each.marker and each.marker.aside)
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
    """Install binaries, units and the backup's keys; start nothing that serves data."""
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
    """Go back to the old data from an interrupted restore, as long as etcd has not started on the new."""
    with open_change(cluster, "restore-abort", listener, hint=RESUME) as plays:
        left = cluster_without_lost(cluster, lost)
        with plays.step("Check the nodes"):
            facts = read_restore_facts(left, ())
            found = restore_to_abort(restore_in_progress(facts), facts)
        stages = "\n".join(f"  {name}  reached stage {stage or 'none'}" for name, stage in found.stages.items())
        confirm(f"This goes back to the data {cluster.name} had before the restore of {found.backup}:\n{stages}")
        facts = read_restore_facts(left, ())
        restore_to_abort(restore_in_progress(facts), facts)  # somebody may have finished it meanwhile
        play = ansible.play_on(
            cluster,
            "restore_abort.yml",
            limit="control_plane",
            lock_during_restore=True,
            etcd_restore_id=found.restore,
            etcd_restore_lost=sorted(lost),
        ).without(lost)
        with plays.step(ABORT), plays.unlocked_at_a_failure(play):
            plays.apply(play)
        if any(each.member for each in read_restore_facts(left, ()).values()):
            with plays.step("Check the cluster"):
                RestoreCheck(cluster, listener, lost).check_cluster()
        plays.run.report(restore=found.restore, backup=found.backup, stages=found.stages)
        return found

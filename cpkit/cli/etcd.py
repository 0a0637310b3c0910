"""cpkit etcd: members, maintenance and recovery."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import complete
from cpkit.cli import options as opt
from cpkit.cli.backup_options import store_location_of
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import (
    confirm_by_name,
    confirm_on_terminal,
    confirm_with,
    print_json,
    print_page,
    print_result,
    run_view,
)
from cpkit.errors import Exit, UsageError, require_known

if TYPE_CHECKING:
    from cpkit.backup.keys import DecryptWith, EncryptWith


etcd_app = new_app(
    """Inspect, maintain, and recover etcd.

cpkit queries each member over SSH with its node's certificate, so inspection works without quorum."""
)


@etcd_app.command(
    epilog=examples("cpkit etcd compact -i prod --keep 1000", "cpkit etcd compact -i prod --revision 4711")
)
def compact(
    inventory: opt.Inventory,
    *,
    keep: Annotated[int | None, typer.Option(min=0, help="Keep the N newest revisions.")] = None,
    revision: Annotated[int | None, typer.Option(min=1, help="Compact the history before this revision.")] = None,
    yes: opt.Yes = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Compact the etcd history, and wait until every member has finished.

    The API server already compacts every 5 minutes. Clients that watch from a compacted revision must relist.
    """
    from cpkit.operations import etcd_maintenance as maintenance

    if (keep is None) == (revision is None):
        raise UsageError("pass either --keep N or --revision N")
    what = f"before revision {revision}" if revision else f"except for the {keep} newest revisions"
    cluster = load_cluster(inventory, ask_become_pass)
    view = run_view(output)
    confirm_with(view, yes=yes)(f"This compacts etcd's history {what}.")
    with view, maintenance.etcd_change(cluster, "etcd-compact", view) as change:
        with change.step("Compact"):
            result = maintenance.compact_history(change.members, revision=revision, keep=keep or 0)
        change.run.report(compaction=asdict(result))
    text = (
        f"The history now starts at revision {result.revision}."
        if result.revision
        else "The history was already compacted to that revision."
    )
    print_result(output, text, **asdict(result))


@etcd_app.command(
    epilog=examples(
        "cpkit etcd defrag -i prod --dry-run",
        "cpkit etcd defrag -i prod",
        "cpkit etcd defrag -i prod --force --only cp2",
    )
)
def defrag(
    inventory: opt.Inventory,
    *,
    only: Annotated[
        list[str] | None, typer.Option("--only", metavar="NODE[,NODE]", help="Defragment only these members.")
    ] = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Also defragment members that would free little space. Health checks still apply."
        ),
    ] = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Defragment the etcd database, one member at a time, with the leader last.

    A member cannot serve requests during defragmentation, so cpkit checks health before and after each member and
    transfers leadership first. Members that would free little space are skipped.
    """
    from cpkit.change.members import members_over_ssh
    from cpkit.health.etcd import MIB
    from cpkit.operations import etcd_maintenance as maintenance

    cluster = load_cluster(inventory, ask_become_pass)
    view = run_view(output)
    options = maintenance.DefragOptions(force, opt.split_names(only))
    planned = maintenance.plan_defragmentation(members_over_ssh(cluster).look(), options)
    if dry_run or not planned.wanted:
        print_result(output, planned.words(), plan=asdict(planned), done=[])
        maintenance.refuse_obstacles(planned)
        return
    maintenance.refuse_obstacles(planned)
    confirm_with(view, yes=yes)(planned.words())
    with view, maintenance.etcd_change(cluster, "etcd-defrag", view) as change:
        with change.step("Defragment"):
            done = maintenance.defragment_members(change.members, planned, options, view)
        change.run.report(plan=asdict(planned), done=[asdict(member) for member in done])
    freed = sum(member.before - member.after for member in done) / MIB
    print_result(output, f"{freed:.1f} MiB freed.", plan=asdict(planned), done=[asdict(member) for member in done])


@etcd_app.command(
    epilog=examples("cpkit etcd recover-space -i prod --dry-run", "cpkit etcd recover-space -i prod --yes")
)
def recover_space(
    inventory: opt.Inventory,
    *,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Recover from a NOSPACE alarm, when etcd rejects writes because its database has reached the quota.

    cpkit compacts the entire history, defragments one member at a time, disarms the alarm, and tests a write. The alarm
    stays raised if the live data alone fills the quota. If there is no alarm, cpkit only tests a write.
    """
    from cpkit.operations import etcd_maintenance as maintenance

    cluster = load_cluster(inventory, ask_become_pass)
    with (
        run_view(output) as view,
        maintenance.etcd_change(cluster, "etcd-recover-space", view, dry_run=dry_run) as change,
    ):
        confirm = confirm_with(view, yes=yes)
        result = maintenance.recover_space(change.members, view, change.step, confirm=confirm, dry_run=dry_run)
        change.run.report(**asdict(result), dry_run=dry_run)
    text = "Nothing was changed." if dry_run else f"etcd accepts writes: tested at revision {result.written}."
    print_result(output, text, **asdict(result))


@etcd_app.command(
    epilog=examples(
        "cpkit etcd recover -i prod --identity ~/backup.key --dry-run",
        "cpkit etcd recover -i prod --identity ~/backup.key --lost cp2,cp3",
    )
)
def recover(
    inventory: opt.Inventory,
    *,
    store: opt.Store = "",
    identity: opt.Identity = None,
    passphrase_file: opt.PassphraseFile = None,
    lost: opt.Lost = None,
    ignore: opt.Ignore = None,
    confirm: opt.Confirm = "",
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Recover from permanent quorum loss by rebuilding etcd from its most up-to-date member.

    If you can, start the unreachable members instead, because that loses no data. Only if all of them are permanently
    lost, remove them from the inventory, make sure that they never start again, and list them with --lost.

    cpkit backs up the most up-to-date member, and restores that backup on every control-plane node in the inventory.
    The old data is moved aside. To resume an interrupted run, run the same command again.
    """
    from cpkit.change.refusals import require_one_etcd
    from cpkit.operations.restore.recover_quorum import RecoverOptions, recover_quorum
    from cpkit.output.backup import restore_summary

    cluster = load_cluster(inventory, ask_become_pass, "restore")
    require_one_etcd(cluster)
    decrypt_with, encrypt_with = _keys(identity, passphrase_file, cluster.spec.backup_recipients)
    options = RecoverOptions(
        store_location_of(store, cluster.spec),
        encrypt_with,
        decrypt_with,
        opt.split_names(lost),
        dry_run,
        opt.split_names(ignore),
    )
    with run_view(output) as view:
        ask = confirm_by_name(view, cluster.name, confirm)
        result = recover_quorum(cluster, options, view, confirm=ask)
    if result is None:
        print_result(output, "\nDry run: nothing was changed.", dry_run=True)
    else:
        print_result(output, restore_summary(cluster, result, ""), **asdict(result))


def _keys(
    identity: Path | None, passphrase_file: Path | None, configured: Sequence[str]
) -> "tuple[DecryptWith, EncryptWith]":
    """Return the keys to decrypt and to encrypt the backup."""
    from cpkit.backup import keys

    if passphrase_file and not identity:
        passphrase = keys.read_passphrase(passphrase_file)
        return passphrase, passphrase
    if identity and not passphrase_file:
        identities = keys.read_identities(identity)
        return identities, keys.recipients([*keys.publics(identities), *configured])
    hint = "Pass either --identity FILE or --passphrase-file FILE. To generate a key: cpkit backup key FILE"
    raise UsageError("a key or a passphrase is required, because recovery takes an encrypted backup", hint=hint)


CODES = "Exit codes: 0 healthy, 3 unhealthy, 4 unknown."


@etcd_app.command(epilog=examples("cpkit etcd members -i prod", "cpkit etcd members -i prod -o json", note=CODES))
def members(
    inventory: opt.Inventory,
    *,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """List etcd members with their node, role, version, and database quota usage."""
    from cpkit.health.checks import exit_code, judge
    from cpkit.output.etcd import members_json, members_page
    from cpkit.snapshot.collect import collect

    snapshot = collect(load_cluster(inventory, ask_become_pass))
    findings = judge(snapshot, ("etcd.quorum", "etcd.members", "etcd.leader"))
    if output == "json":
        print_json(members_json(snapshot, findings))
    else:
        print_page(members_page(snapshot, findings))
    raise typer.Exit(exit_code(findings))


@etcd_app.command(epilog=examples("cpkit etcd alarms -i prod", "cpkit etcd alarms -i prod --disarm", note=CODES))
def alarms(
    inventory: opt.Inventory,
    *,
    disarm: Annotated[bool, typer.Option("--disarm", help="Disarm the alarms, unless their cause persists.")] = False,
    yes: opt.Yes = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """List active etcd alarms.

    During a NOSPACE alarm, etcd rejects writes. To recover, run `cpkit etcd recover-space`.
    """
    from cpkit.change.members import members_over_ssh
    from cpkit.health.quorum import membership
    from cpkit.operations import etcd_maintenance as maintenance

    cluster = load_cluster(inventory, ask_become_pass)
    complete = True
    if disarm:
        confirm_on_terminal("This disarms etcd's alarms, unless their cause persists.", yes=yes)
        with run_view(output) as view, maintenance.etcd_change(cluster, "etcd-disarm", view) as change:
            with change.step("Disarm the alarms"):
                raised = maintenance.disarm_alarms(change.members)
            change.run.report(disarmed=[asdict(alarm) for alarm in raised])
    else:
        members = members_over_ssh(cluster)
        snapshot = members.look()
        raised = maintenance.read_alarms(members, snapshot)
        complete = membership(snapshot).has_quorum  # without quorum, each member reports only its own alarms
    listed = "\n".join(f"{alarm.kind} on {alarm.node}{' disarmed' if disarm else ''}" for alarm in raised)
    nothing = "No active alarms." if complete else "No reachable member reports an alarm, but etcd has no quorum."
    print_result(output, listed or nothing, alarms=[asdict(alarm) for alarm in raised], disarmed=disarm)
    if raised and not disarm:
        raise typer.Exit(Exit.REFUSED)
    raise typer.Exit(Exit.OK if complete else Exit.UNKNOWN)


@etcd_app.command(epilog=examples("cpkit etcd move-leader cp2 -i prod"))
def move_leader(
    to: Annotated[
        str, typer.Argument(metavar="NODE", help="The member to make leader.", autocompletion=complete.nodes)
    ],
    inventory: opt.Inventory,
    *,
    yes: opt.Yes = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Transfer etcd leadership to another voting member."""
    from cpkit.operations import etcd_maintenance as maintenance

    cluster = load_cluster(inventory, ask_become_pass)
    require_known([to], cluster.members, "an etcd member")
    confirm_on_terminal(f"This makes {to} the etcd leader. In-flight writes may fail.", yes=yes)
    with run_view(output) as view, maintenance.etcd_change(cluster, "etcd-move-leader", view) as change:
        with change.step(f"Move leadership to {to}"):
            moved = maintenance.move_leader(change.members, to)
        change.run.report(handover=asdict(moved))
    text = (
        f"{to} is already the leader."
        if moved.before == to
        else f"Leadership moved from {moved.before} to {to} in {moved.seconds:.2f} s."
    )
    print_result(output, text, **asdict(moved))

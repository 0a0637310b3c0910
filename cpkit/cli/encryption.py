"""cpkit encryption."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from cpkit.cli import options as opt
from cpkit.cli.backup_options import encryption_wanted, store_location_of
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_with, echo, print_json, print_result, run_view
from cpkit.errors import Exit

if TYPE_CHECKING:
    from cpkit.operations.rotate_encryption_key import EncryptionStatus


encryption_app = new_app("Inspect or rotate the key that encrypts Secrets in etcd.")


@encryption_app.command(
    name="status",
    epilog=examples(
        "cpkit encryption status -i prod",
        "cpkit encryption status -i prod -o json",
        note="Exit codes: 0 consistent, 3 nodes or objects use different keys, 4 unknown.",
    ),
)
def status_(
    inventory: opt.Inventory,
    *,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Show the encryption keys on each node.

    The output also shows whether each API server has loaded its keys, and how many objects in etcd use each key.
    """
    from cpkit.operations.rotate_encryption_key import encryption_status
    from cpkit.output.encryption import encryption_json, encryption_text

    status = encryption_status(load_cluster(inventory, ask_become_pass, "rotate-encryption-key"))
    code, problems = _judge_encryption(status)
    if output == "json":
        print_json({**encryption_json(status), "problems": problems})
    else:
        echo(encryption_text(status, problems))
    raise typer.Exit(code)


@encryption_app.command(
    epilog=examples(
        "cpkit encryption rotate -i prod --dry-run",
        "cpkit encryption rotate -i prod --yes",
        "cpkit encryption rotate -i prod --store /srv/backups --recipient age1…",
    )
)
def rotate(
    inventory: opt.Inventory,
    *,
    store: opt.Store = "",
    recipient: opt.Recipient = None,
    no_backup: Annotated[
        bool, typer.Option("--no-backup", help="Remove the old key without taking a new backup.")
    ] = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Rotate the encryption key and re-encrypt all encrypted objects, without restarts.

    The old key is removed last: after every API server uses the new key, no raw value in etcd is encrypted with the old
    key, and a new backup has been taken. Earlier backups still need the old key, and they contain it.

    To resume an interrupted run, run the same command again. It continues with the same new key.
    """
    from cpkit.operations.rotate_encryption_key import EncryptionOptions, format_key_plan, rotate_encryption_key
    from cpkit.output.encryption import key_rotation_summary
    from cpkit.output.results import DRY_RUN

    cluster = load_cluster(inventory, ask_become_pass, "rotate-encryption-key")
    wanted = not no_backup and not dry_run and bool(store or cluster.spec.backup_store)
    key = encryption_wanted(cluster.spec.backup_recipients, recipient) if wanted else None
    location = store_location_of(store, cluster.spec) if wanted else ""
    with run_view(output) as view:
        options = EncryptionOptions(location, no_backup, key, dry_run)
        result = rotate_encryption_key(cluster, options, view, confirm=confirm_with(view, yes=yes))
    plan = format_key_plan(cluster.name, result.plan)
    text = f"{plan}{DRY_RUN}" if dry_run else key_rotation_summary(cluster.name, result)
    fields: dict[str, Any] = {"stored": result.stored, "availability": result.availability, "backup": result.backup}
    fields |= {
        "written": result.written,
        "rate": round(result.rate),
        "failed": result.failed,
        "seconds": result.seconds,
    }
    print_result(output, text, key=result.plan.new.name, dry_run=dry_run, **fields)


def _judge_encryption(status: "EncryptionStatus") -> tuple[int, list[str]]:
    """Return the exit code and all problems."""
    readings = list(status.readings.values())
    unknown = [f"{row.node}: unknown: {row.error}" for row in readings if row.error]
    unknown += [f"{row.node}: API server is not responding" for row in readings if not (row.error or row.loaded)]
    unknown += [f"objects were not counted: {status.counted}"] if status.counted else []
    known = [row for row in readings if row.configuration]
    wrong = [f"{row.node}: API server has not loaded this file" for row in known if row.loaded and not row.in_use]
    if len({row.digest for row in known}) > 1:
        wrong.append("the encryption configuration differs between nodes; resume with: cpkit encryption rotate")
    elif known and known[0].configuration:
        first, *others = known[0].configuration.names
        wrong += [f"old keys are still configured: {', '.join(others)}"] if others else []
        for resource, names in status.stored.items():
            wrong += [f"{number} {resource} use {name}" for name, number in names.items() if name != first]
    return (Exit.REFUSED if wrong else Exit.UNKNOWN if unknown else Exit.OK), [*wrong, *unknown]

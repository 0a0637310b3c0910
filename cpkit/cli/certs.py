"""cpkit certs, rotate-certs and encryption."""

import json
from datetime import UTC, datetime
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cpkit.cli.backup import RecipientOption, StoreOption
from cpkit.cli.options import (
    MANUAL,
    AllowDegradedOption,
    AskBecomePassOption,
    DryRunOption,
    InventoryOption,
    OutputFormat,
    OutputOption,
    YesOption,
    confirm_with,
    echo,
    examples,
    format_files,
    load_cluster,
    new_app,
    print_result,
    run_view,
    split_names,
)
from cpkit.errors import Exit, UsageError, require_known

if TYPE_CHECKING:
    from cpkit.change.leaves import RotateCertsOptions
    from cpkit.inventory.cluster import Cluster
    from cpkit.operations.external_ca import ExternalCaResult
    from cpkit.operations.rotate_ca import RotateCaOptions, RotateCaResult
    from cpkit.operations.rotate_certs import RotateCertsResult
    from cpkit.operations.rotate_encryption_key import EncryptionResult, EncryptionStatus
    from cpkit.pki.ca_rotation import Name

DRY_RUN = "\n\nDry run: nothing was changed."
OTHER_KEY = f"{MANUAL}/encrypt-data/#rotating-a-decryption-key"  # where kubeadm runs the API servers
certs_app = new_app()


@certs_app.command(
    epilog=examples(
        "cpkit certs -i prod",
        "cpkit certs -i prod --wide",
        "cpkit certs -i prod --fail-under 45 -o json",
        note="Exit codes: 0 all valid, 3 a certificate is invalid or expires too soon, 4 unknown.",
    )
)
def certs(
    inventory: InventoryOption,
    *,
    output: OutputOption = "table",
    wide: Annotated[
        bool, typer.Option("--wide", help="List every file with its subject, SANs, and serial number.")
    ] = False,
    fail_under: Annotated[
        float | None, typer.Option(min=0, metavar="DAYS", help="Exit with 3 if anything expires within this many days.")
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=1,
            max=600,
            help="Seconds to wait for nodes to respond.",
            show_default="20, or 1 per node if that is more",
        ),
    ] = None,
    ask_become_pass: AskBecomePassOption = False,
) -> None:
    """List certificates, CAs, kubeconfigs, and keys, with their expiration dates and the services that use them.

    TLS handshakes on each node show whether services have loaded the certificates on disk, and whether each client
    certificate is accepted. This command works even if the API, etcd, or some nodes are down.
    """
    from cpkit.health.certificates import CREDENTIAL_CHECKS, credentials, first_to_expire
    from cpkit.health.checks import exit_code, judge
    from cpkit.output.certs import certs_json, certs_page
    from cpkit.output.terminal import Terminal
    from cpkit.snapshot.collect import collect

    snapshot = collect(load_cluster(inventory, ask_become_pass), deadline=timeout)
    findings = judge(snapshot, CREDENTIAL_CHECKS)
    if output == "json":
        echo(certs_json(snapshot, findings))
    else:
        console = Terminal()
        console.print(certs_page(snapshot, findings, width=console.width, wide=wide))
    first = first_to_expire(credentials(snapshot))
    if fail_under is not None and first is not None and (first.days_left or 0.0) < fail_under:
        echo(f"{first.name} on {first.node} expires in {first.days_left:.1f} days, under {fail_under:g}", err=True)
        raise typer.Exit(Exit.REFUSED)
    raise typer.Exit(exit_code(findings))


rotate_certs_app = new_app()


@rotate_certs_app.command(
    epilog=examples(
        "cpkit rotate-certs -i prod --dry-run",
        "cpkit rotate-certs -i prod --yes",
        "cpkit rotate-certs -i prod --all --yes",
        "cpkit rotate-certs -i prod --only apiserver,etcd/peer",
        "cpkit rotate-certs -i prod --ca all --service-account --yes",
        "cpkit rotate-certs -i prod --ca cluster --kubeconfig ~/.kube/config --merge",
        "cpkit rotate-certs -i prod --all --csr-dir ./requests",
        "cpkit rotate-certs -i prod --recover-expired --kubeconfig ~/.kube/prod.conf",
    ),
)
def rotate_certs(
    inventory: InventoryOption,
    *,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Renew all certificates.")] = False,
    only: Annotated[
        list[str] | None, typer.Option(metavar="NAME[,NAME]", help="Renew only these certificates.")
    ] = None,
    days: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="Renew certificates that expire within this many days.",
            show_default="90, or a third of the certificate's lifetime if that is less",
        ),
    ] = None,
    ca: Annotated[
        list[str] | None,
        typer.Option(metavar="CA[,CA]", help="CAs to rotate: cluster, etcd, front-proxy, or all.", show_default=False),
    ] = None,
    service_account: Annotated[
        bool, typer.Option("--service-account", help="Rotate the service account signing key.")
    ] = False,
    pause: Annotated[
        bool | None,
        typer.Option(
            "--pause-before-distrust/--distrust-now",
            help="Whether to pause before distrusting the old CAs and keys.",
            show_default="pause while nodes or Pods need them",
        ),
    ] = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    allow_degraded: AllowDegradedOption = False,
    recover_expired: Annotated[
        bool,
        typer.Option("--recover-expired", help="Recover from expired certificates by renewing on all nodes at once."),
    ] = False,
    csr_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Use an external CA: write CSRs to this directory, and install signed certificates from it.",
            show_default=False,
        ),
    ] = None,
    kubeconfig: Annotated[
        Path | None, typer.Option(help="Write a new admin kubeconfig to this path afterward.", show_default=False)
    ] = None,
    merge: Annotated[
        bool, typer.Option("--merge", help="Merge into the kubeconfig, keeping its other clusters.")
    ] = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Renew certificates that expire soon or no longer match the inventory.

    cpkit renews one node at a time, without restarts, and leaves the etcd leader for last. It changes a node only while
    all other nodes are healthy. If services reject the new certificates, cpkit restores the previous ones and stops.
    CAs are not replaced by default.

    --ca and --service-account rotate CAs and keys in three stages: trust both, issue from the new one, and distrust the
    old one. TLS handshakes verify each stage on every node. If nodes or Pods may still need the old CA or key, the run
    pauses before the last stage and prints when to run the same command again.

    With --csr-dir, an external CA signs the certificates. The first run writes a certificate signing request (CSR) for
    each one. Save the signed certificates next to the CSRs and run the same command again. cpkit validates all of them
    before it installs any.

    To add a SAN to the API server certificate, add it to `cluster_extra_sans` and run this command.

    To resume an interrupted run, run the same command again.
    """
    from cpkit.change.leaves import RotateCertsOptions
    from cpkit.health.remedies import REMEDIES
    from cpkit.operations.rotate_ca import RotateCaOptions
    from cpkit.operations.rotate_certs import REQUESTS
    from cpkit.pki.kubeadm import KUBEADM_LEAVES
    from cpkit.pki.leaves import LEAF_NAMES, Renewal

    names, cas = split_names(only), _selected_cas(split_names(ca), service_account=service_account)
    selected = bool(everything or only or days is not None)
    _refuse_contradictions(cas, pause, csr_dir, selected=selected, recover=recover_expired)
    elsewhere = REQUESTS["kubeadm"] if csr_dir else REMEDIES["kubeadm"].replace_ca() if cas else ""
    script = "" if elsewhere else "k8s-certs-renew.sh, on one control-plane node after the other"
    cluster = load_cluster(inventory, ask_become_pass, instead=elsewhere, kubespray=script)
    if cas:
        options = RotateCaOptions(cas, pause, dry_run, allow_degraded, kubeconfig, merge)
        _rotate_ca(inventory, cluster, options, output, yes=yes)
        return
    known = {"cpkit": LEAF_NAMES, "kubeadm": KUBEADM_LEAVES}
    require_known(names, known[cluster.spec.cluster_layout], "a certificate")
    renewal = Renewal(everything, names, days)
    leaf_options = RotateCertsOptions(renewal, dry_run, allow_degraded, kubeconfig, merge)
    if csr_dir:
        _use_external_ca(inventory, cluster, csr_dir, leaf_options, output, yes=yes)
    else:
        _renew(inventory, cluster, leaf_options, output, recover=recover_expired, yes=yes)


def _refuse_contradictions(
    cas: "tuple[Name, ...]", pause: bool | None, csr_dir: Path | None, *, selected: bool, recover: bool
) -> None:
    """Refuse options that belong to different things to do."""
    if csr_dir and (cas or recover):
        raise UsageError("--csr-dir cannot be combined with --ca, --service-account or --recover-expired")
    if cas and (selected or recover):
        raise UsageError("--ca and --service-account renew all certificates; omit --all, --only, --days and others")
    if recover and selected:
        raise UsageError("--recover-expired renews all that has expired; omit --all, --only and --days")
    if pause is not None and not cas:
        raise UsageError("--pause-before-distrust and --distrust-now need --ca or --service-account")


def _renew(
    inventory: str,
    cluster: "Cluster",
    options: "RotateCertsOptions",
    output: OutputFormat,
    *,
    recover: bool,
    yes: bool,
) -> None:
    """Renew certificates one node at a time, or on all nodes at once where they have expired."""
    from cpkit.operations.rotate_certs import recover_expired_certificates, rotate_certs

    with run_view(output) as view:
        carry_out = recover_expired_certificates if recover else rotate_certs
        done = carry_out(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {"renewed": len(done.renewed), "nodes": done.plan.order, "availability": done.availability}
    text = _format_renewal(inventory, cluster.name, options, done)
    print_result(output, text, plan=done.plan.target.to_journal(), **fields, directory=done.directory)
    if options.dry_run and done.plan.refused:
        raise typer.Exit(Exit.REFUSED)


def _selected_cas(given: frozenset[str], *, service_account: bool) -> "tuple[Name, ...]":
    from cpkit.pki.ca_rotation import CA_NAMES

    cas = {name.replace("_", "-"): name for name in CA_NAMES if name != "service_account"}
    require_known(given, [*cas, "all"], "a CA")
    wanted = set(cas.values()) if "all" in given else {cas[name] for name in given}
    return tuple(name for name in CA_NAMES if name in wanted or (service_account and name == "service_account"))


def _count(number: int) -> str:
    return f"{number} {'certificate' if number == 1 else 'certificates'}"


def _format_renewal(inventory: str, cluster: str, options: "RotateCertsOptions", done: "RotateCertsResult") -> str:
    from cpkit.operations.rotate_certs import format_rotation_plan

    written = [f"Kubeconfig: {done.kubeconfig}"] if done.kubeconfig else []
    if not done.plan.order:
        return "\n".join(
            [f"{cluster}: no certificates need renewal. List them: cpkit certs -i {quote(inventory)}", *written]
        )
    if options.dry_run:
        return f"{format_rotation_plan(cluster, done.plan)}{DRY_RUN}\nEquivalent Ansible command: {done.command}"
    width = max((len(due.name) for due, _ in done.renewed), default=0)
    rows = [f"  {due.node}  {due.name:{width}}  {due.serial[:12] or '-':12} → {new[:12]}" for due, new in done.renewed]
    how = "controllers were restarted" if done.plan.restarts else "without a restart"
    count = f"{_count(len(rows))} on {len(done.plan.order)} nodes"
    lines = [*rows, "", f"{cluster}: renewed {count} in {done.seconds:.1f} s, {how}."]
    lines += [f"API availability: {done.availability}"] if done.availability else []
    lines += written or [
        f"Your own kubeconfig was not changed; write a new one: cpkit kubeconfig -i {quote(inventory)}"
    ]
    return "\n".join([*lines, *format_files(done.directory)])


def _rotate_ca(
    inventory: str, cluster: "Cluster", options: "RotateCaOptions", output: OutputFormat, *, yes: bool
) -> None:
    from cpkit.operations.rotate_ca import format_ca_plan, rotate_ca

    with run_view(output) as view:
        done = rotate_ca(cluster, options, view, confirm=confirm_with(view, yes=yes))
    plan = format_ca_plan(cluster, done.plan, done.pause)
    print_result(
        output,
        f"{plan}{DRY_RUN}" if options.dry_run else _format_ca_rotation(inventory, cluster, done),
        authorities=done.plan.names,
        resumed=done.plan.resumed,
        paused=done.paused,
        until=done.until,
        proven=done.proven,
        availability=done.availability,
        failed=done.failed,
        seconds=done.seconds,
        directory=done.directory,
    )


def _format_ca_rotation(inventory: str, cluster: "Cluster", done: "RotateCaResult") -> str:
    from cpkit.operations.rotate_ca import format_manual_steps
    from cpkit.pki.ca_rotation import WORDS, option_names

    what = ", ".join(WORDS[name] for name in done.plan.names)
    if not done.availability:
        lines = [f"{cluster.name}: an earlier run has already replaced {what}."]
    elif done.paused:
        # The first whole minute in which it may continue.
        after = f", not before {datetime.fromtimestamp(done.until + 60, UTC):%Y-%m-%d %H:%M} UTC" if done.until else ""
        clients = [f"  {each.user} from {each.address}, {each.seconds:.0f} s ago" for each in done.old_clients]
        lines = [
            f"{cluster.name}: {what}: the new ones sign, old and new are trusted ({done.seconds:.0f} s).",
            *(["Clients that do not use a certificate of the new CA yet:", *clients] if clients else []),
            "Paused before the old ones are distrusted. By then, update:",
            *format_manual_steps(cluster, done.plan.names),
            f"The runbook “Replace a CA” has the commands. Then continue{after}:",
            f"  cpkit rotate-certs -i {quote(inventory)} {option_names(done.plan.names)}",
        ]
    else:
        lines = [
            f"{cluster.name}: {what}: replaced in {done.seconds:.0f} s; {done.proven} handshakes verified it.",
            f"Earlier backups have the old ones; take a new one: cpkit backup etcd -i {quote(inventory)}",
        ]
    lines += [f"API availability: {done.availability}"] if done.availability else []
    if done.kubeconfig:
        lines += [f"Kubeconfig: {done.kubeconfig}"]
    elif "cluster" in done.plan.names:
        when = "will stop working" if done.paused else "no longer works"
        lines += [f"Your own kubeconfig {when}; write a new one: cpkit kubeconfig -i {quote(inventory)}"]
    return "\n".join([*lines, *format_files(done.directory)])


def _use_external_ca(
    inventory: str, cluster: "Cluster", folder: Path, options: "RotateCertsOptions", output: OutputFormat, *, yes: bool
) -> None:
    from cpkit.operations.external_ca import rotate_with_external_ca

    with run_view(output) as view:
        done = rotate_with_external_ca(cluster, folder, options, view, confirm=confirm_with(view, yes=yes))
    text = _format_external_ca(inventory, cluster.name, folder, done, dry_run=options.dry_run)
    taken = [{"node": node, "leaf": leaf, "serial": serial} for (node, leaf), serial in done.installed]
    fields = {"availability": done.availability, "directory": done.directory}
    print_result(output, text, asked=done.requested, taken=taken, **fields)


def _format_external_ca(inventory: str, cluster: str, folder: Path, done: "ExternalCaResult", *, dry_run: bool) -> str:
    from cpkit.operations.external_ca import README, file_name

    if done.requested:
        first, count = done.requested[0], _count(len(done.requested))
        if dry_run:
            return f"{cluster}: this would request {count}, in {folder}.{DRY_RUN}"
        return "\n".join(
            [
                f"{cluster}: requested {count} in {folder}; {README} there lists CA, subject and names of each.",
                f"Save each certificate beside its request: {file_name(first, 'crt')} for {file_name(first, 'csr')}.",
                "Then install them:",
                f"  cpkit rotate-certs -i {quote(inventory)} --csr-dir {quote(str(folder))}",
                f"Run directory: {done.directory}",
            ]
        )
    if not done.installed:
        return f"{cluster}: nothing to request or install. List certificates: cpkit certs -i {quote(inventory)}"
    if dry_run:
        return f"{cluster}: all {len(done.installed)} certificates in {folder} can be installed.{DRY_RUN}"
    width = max(len(leaf) for (_, leaf), _ in done.installed)
    lines = [f"  {node}  {leaf:{width}}  → {serial[:12]}" for (node, leaf), serial in done.installed]
    lines += ["", f"{cluster}: installed {_count(len(lines))} in {done.seconds:.1f} s, without a restart."]
    lines += [f"API availability: {done.availability}"]
    lines += [f"Kubeconfig: {done.kubeconfig}"] if done.kubeconfig else []
    return "\n".join([*lines, *format_files(done.directory)])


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
    inventory: InventoryOption,
    *,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Show the encryption keys on each node.

    The output also shows whether each API server has loaded its keys, and how many objects in etcd use each key.
    """
    from cpkit.operations.rotate_encryption_key import encryption_status

    found = encryption_status(load_cluster(inventory, ask_become_pass, instead=OTHER_KEY))
    code, problems = _judge_encryption(found)
    if output == "json":
        echo(json.dumps({**_encryption_json(found), "problems": problems}, indent=2))
    else:
        echo(_format_encryption(found, problems))
    raise typer.Exit(code)


@encryption_app.command(
    epilog=examples(
        "cpkit encryption rotate -i prod --dry-run",
        "cpkit encryption rotate -i prod --yes",
        "cpkit encryption rotate -i prod --store /srv/backups --recipient age1…",
    )
)
def rotate(
    inventory: InventoryOption,
    *,
    store: StoreOption = "",
    recipient: RecipientOption = None,
    no_backup: Annotated[
        bool, typer.Option("--no-backup", help="Remove the old key without taking a new backup.")
    ] = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Rotate the encryption key and re-encrypt all encrypted objects, without restarts.

    The old key is removed last: after every API server uses the new key, no raw value in etcd is encrypted with the old
    key, and a new backup has been taken. Earlier backups still need the old key, and they contain it.

    To resume an interrupted run, run the same command again. It continues with the same new key.
    """
    from cpkit.cli.backup import encryption_wanted, store_location_of
    from cpkit.operations.rotate_encryption_key import EncryptionOptions, format_key_plan, rotate_encryption_key

    cluster = load_cluster(inventory, ask_become_pass, instead=OTHER_KEY)
    wanted = not no_backup and not dry_run and bool(store or cluster.spec.backup_store)
    key = encryption_wanted(cluster.spec.backup_recipients, recipient) if wanted else None
    location = store_location_of(store, cluster.spec) if wanted else ""
    with run_view(output) as view:
        options = EncryptionOptions(location, no_backup, key, dry_run)
        done = rotate_encryption_key(cluster, options, view, confirm=confirm_with(view, yes=yes))
    plan = format_key_plan(cluster.name, done.plan)
    text = f"{plan}{DRY_RUN}" if dry_run else _format_key_rotation(cluster.name, done)
    fields: dict[str, Any] = {"stored": done.stored, "availability": done.availability, "backup": done.backup}
    fields |= {"written": done.written, "rate": round(done.rate), "failed": done.failed, "seconds": done.seconds}
    print_result(output, text, key=done.plan.new.name, dry_run=dry_run, **fields)


def _format_key_rotation(cluster: str, done: "EncryptionResult") -> str:
    total = sum(sum(names.values()) for names in done.stored.values())
    lines = [
        f"{cluster}: all {total} encrypted objects in etcd use {done.plan.new.name}.",
        f"Rewrote {done.written} objects, {done.rate:.0f}/s; {done.seconds:.0f} s in all.",
        f"Dropped from all nodes: {', '.join(key.name for key in done.plan.old) or 'nothing, it was done'}.",
        *(f"API availability: {each}" for each in done.availability),
    ]
    return "\n".join([*lines, *([f"Backup: {done.backup}"] if done.backup else [])])


def _encryption_json(found: "EncryptionStatus") -> dict[str, Any]:
    nodes = []
    for each in found.readings.values():
        held = each.configuration
        nodes.append(
            {
                "node": each.node,
                "error": each.error,
                "providers": held.providers if held else [],
                "resources": held.resources if held else [],
                "keys": [{"name": key.name, "fingerprint": key.fingerprint} for key in held.keys] if held else [],
                "file": each.digest if held else "",
                "loaded": each.loaded,
                "in_use": each.in_use,
            }
        )
    return {"nodes": nodes, "stored": found.stored, "not_counted": found.counted}


def _judge_encryption(found: "EncryptionStatus") -> tuple[int, list[str]]:
    """The exit code, and every problem."""
    readings = list(found.readings.values())
    unknown = [f"{each.node}: unknown: {each.error}" for each in readings if each.error]
    unknown += [f"{each.node}: its API server does not answer" for each in readings if not (each.error or each.loaded)]
    unknown += [f"objects were not counted: {found.counted}"] if found.counted else []
    known = [each for each in readings if each.configuration]
    wrong = [f"{each.node}: the API server uses another file" for each in known if each.loaded and not each.in_use]
    if len({each.digest for each in known}) > 1:
        wrong.append("the nodes' files differ; continue with: cpkit encryption rotate")
    elif known and known[0].configuration:
        first, *others = known[0].configuration.names
        wrong += [f"old keys are still there: {', '.join(others)}"] if others else []
        for resource, names in found.stored.items():
            wrong += [f"{number} {resource} use {name}" for name, number in names.items() if name != first]
    return (Exit.REFUSED if wrong else Exit.UNKNOWN if unknown else Exit.OK), [*wrong, *unknown]


def _format_encryption(found: "EncryptionStatus", problems: list[str]) -> str:
    lines = []
    for each in found.readings.values():
        held = each.configuration
        if not held:
            lines.append(f"{each.node}  unknown: {each.error}")
            continue
        keys = ", ".join(f"{key.name} ({key.fingerprint})" for key in held.keys)
        use = "in use" if each.in_use else "not loaded yet" if each.loaded else "unknown whether it is in use"
        lines.append(f"{each.node}  {', '.join(held.providers)}; {', '.join(held.resources)}; keys: {keys}; {use}")
    lines.append("")
    for resource, names in found.stored.items():
        counts = ", ".join(f"{number} under {name}" for name, number in sorted(names.items())) or "none"
        lines.append(f"{resource} in etcd: {counts}")
    return "\n".join([*lines, *(f"! {each}" for each in problems)])

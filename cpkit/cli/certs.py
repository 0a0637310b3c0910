"""cpkit certs and rotate-certs."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import OutputFormat, confirm_with, echo, print_result, run_view
from cpkit.errors import Exit, UsageError, require_known

if TYPE_CHECKING:
    from cpkit.change.leaves import RotateCertsOptions
    from cpkit.inventory.cluster import Cluster
    from cpkit.layout.model import Operation
    from cpkit.operations.rotate_ca import RotateCaOptions
    from cpkit.pki.ca_rotation import Name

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
    inventory: opt.Inventory,
    *,
    output: opt.Output = "table",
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
    ask_become_pass: opt.AskBecomePass = False,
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
        echo(f"{first.name} on {first.node} expires in {first.days_left:.1f} days, less than {fail_under:g}", err=True)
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
    inventory: opt.Inventory,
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
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    allow_degraded: opt.AllowDegraded = False,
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
    merge: opt.Merge = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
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
    from cpkit.operations.rotate_ca import RotateCaOptions
    from cpkit.pki.leaves import Renewal

    names, cas = opt.split_names(only), _selected_cas(opt.split_names(ca), service_account=service_account)
    selected = bool(everything or only or days is not None)
    _refuse_contradictions(cas, pause, csr_dir, selected=selected, recover=recover_expired)
    operation: Operation = "external-ca" if csr_dir else "rotate-ca" if cas else "rotate-certs"
    cluster = load_cluster(inventory, ask_become_pass, operation)
    if cas:
        options = RotateCaOptions(cas, pause, dry_run, allow_degraded, kubeconfig, merge)
        _rotate_ca(inventory, cluster, options, output, yes=yes)
        return
    require_known(names, cluster.layout.leaves, "a certificate")
    renewal = Renewal(everything, names, days)
    leaf_options = RotateCertsOptions(renewal, dry_run, allow_degraded, kubeconfig, merge)
    if csr_dir:
        _use_external_ca(inventory, cluster, csr_dir, leaf_options, output, yes=yes)
    else:
        _renew(inventory, cluster, leaf_options, output, recover=recover_expired, yes=yes)


def _refuse_contradictions(
    cas: "tuple[Name, ...]", pause: bool | None, csr_dir: Path | None, *, selected: bool, recover: bool
) -> None:
    """Reject options that belong to different modes of the command."""
    if csr_dir and (cas or recover):
        raise UsageError("--csr-dir cannot be combined with --ca, --service-account, or --recover-expired")
    if cas and (selected or recover):
        raise UsageError(
            "--ca and --service-account renew all certificates; omit --all, --only, --days, and --recover-expired"
        )
    if recover and selected:
        raise UsageError("--recover-expired renews all expired certificates; omit --all, --only, and --days")
    if pause is not None and not cas:
        raise UsageError("--pause-before-distrust and --distrust-now require --ca or --service-account")


def _renew(
    inventory: str,
    cluster: "Cluster",
    options: "RotateCertsOptions",
    output: OutputFormat,
    *,
    recover: bool,
    yes: bool,
) -> None:
    """Renew certificates one node at a time, or on all nodes at once if they have expired."""
    from cpkit.operations.rotate_certs import recover_expired_certificates, rotate_certs
    from cpkit.output.rotation import renewal_summary

    with run_view(output) as view:
        operation = recover_expired_certificates if recover else rotate_certs
        result = operation(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {"renewed": len(result.renewed), "nodes": result.plan.order, "availability": result.availability}
    text = renewal_summary(inventory, cluster.name, options, result)
    print_result(output, text, plan=result.plan.target.to_journal(), **fields, directory=result.directory)
    if options.dry_run and result.plan.refused:
        raise typer.Exit(Exit.REFUSED)


def _selected_cas(requested: frozenset[str], *, service_account: bool) -> "tuple[Name, ...]":
    from cpkit.pki.ca_rotation import CA_NAMES

    cas = {name.replace("_", "-"): name for name in CA_NAMES if name != "service_account"}
    require_known(requested, [*cas, "all"], "a CA")
    wanted = set(cas.values()) if "all" in requested else {cas[name] for name in requested}
    return tuple(name for name in CA_NAMES if name in wanted or (service_account and name == "service_account"))


def _rotate_ca(
    inventory: str, cluster: "Cluster", options: "RotateCaOptions", output: OutputFormat, *, yes: bool
) -> None:
    from cpkit.operations.rotate_ca import format_ca_plan, rotate_ca
    from cpkit.output.results import DRY_RUN
    from cpkit.output.rotation import ca_rotation_summary

    with run_view(output) as view:
        result = rotate_ca(cluster, options, view, confirm=confirm_with(view, yes=yes))
    plan = format_ca_plan(cluster, result.plan, result.pause)
    print_result(
        output,
        f"{plan}{DRY_RUN}" if options.dry_run else ca_rotation_summary(inventory, cluster, result),
        authorities=result.plan.names,
        resumed=result.plan.resumed,
        paused=result.paused,
        until=result.until,
        proven=result.proven,
        availability=result.availability,
        failed=result.failed,
        seconds=result.seconds,
        directory=result.directory,
    )


def _use_external_ca(
    inventory: str,
    cluster: "Cluster",
    directory: Path,
    options: "RotateCertsOptions",
    output: OutputFormat,
    *,
    yes: bool,
) -> None:
    from cpkit.operations.external_ca import rotate_with_external_ca
    from cpkit.output.rotation import external_ca_summary

    with run_view(output) as view:
        result = rotate_with_external_ca(cluster, directory, options, view, confirm=confirm_with(view, yes=yes))
    text = external_ca_summary(inventory, cluster.name, directory, result, dry_run=options.dry_run)
    installed = [{"node": node, "leaf": leaf, "serial": serial} for (node, leaf), serial in result.installed]
    fields = {"availability": result.availability, "directory": result.directory}
    print_result(output, text, asked=result.requested, taken=installed, **fields)

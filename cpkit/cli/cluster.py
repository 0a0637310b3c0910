"""cpkit init, adopt, schema, preflight, bootstrap, kubeconfig, plan, reconfigure and reset."""

import json
from dataclasses import asdict
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli.options import (
    MANUAL,
    AllowDegradedOption,
    AskBecomePassOption,
    ConfirmOption,
    DryRunOption,
    IgnoreOption,
    InventoryOption,
    OutputFormat,
    OutputOption,
    YesOption,
    confirm_by_name,
    confirm_with,
    echo,
    examples,
    format_availability,
    format_files,
    load_cluster,
    new_app,
    print_result,
    run_view,
    split_names,
    sudo_password,
)
from cpkit.errors import Exit, UsageError

if TYPE_CHECKING:
    from cpkit.health.preflight_report import PreflightReport
    from cpkit.inventory.trust import Issuer
    from cpkit.operations.bootstrap import BootstrapOptions, BootstrapResult
    from cpkit.operations.reconfigure import ReconfigureResult
    from cpkit.operations.reset import ResetResult


init_app = new_app()

MACHINES = "NAME=ADDRESS[,…]"
TargetArgument = Annotated[
    str, typer.Argument(metavar="NAME|DIR", help="Cluster name (creates ./inventories/NAME), or a directory.")
]
UserOption = Annotated[str, typer.Option(help="SSH user. Must be root or have sudo access.")]
KeyOption = Annotated[str, typer.Option(metavar="FILE", help="SSH private key file.")]
INIT_EXAMPLE = examples(
    "cpkit init prod --control-plane cp1=192.0.2.11,cp2=192.0.2.12,cp3=192.0.2.13 "
    "--load-balancer lb1=192.0.2.21,lb2=192.0.2.22 --worker wk1=192.0.2.31,wk2=192.0.2.32 "
    "--endpoint 192.0.2.100 --user admin"
)


@init_app.command(epilog=INIT_EXAMPLE)
def init(
    target: TargetArgument,
    *,
    control_plane: Annotated[
        list[str], typer.Option(metavar=MACHINES, help="Control-plane hosts: 1, 3, 5, or 7. Can be repeated.")
    ],
    endpoint: Annotated[
        str,
        typer.Option(metavar="HOST[:PORT]", help="API endpoint. With load balancers, this is their virtual IP (VIP)."),
    ],
    load_balancer: Annotated[
        list[str] | None,
        typer.Option(metavar=MACHINES, help="Load balancer hosts. Omit if you use your own load balancer."),
    ] = None,
    worker: Annotated[list[str] | None, typer.Option(metavar=MACHINES, help="Worker hosts. Can be repeated.")] = None,
    user: UserOption = "",
    key: KeyOption = "",
    kubernetes_version: Annotated[
        str,
        typer.Option(
            metavar="VERSION", help="Kubernetes version, for example 1.36.3 or 1.36.", show_default="chosen by cpkit"
        ),
    ] = "",
    output: OutputOption = "table",
) -> None:
    """Generate an inventory for a new cluster.

    Writes hosts.yml and group_vars/all.yml, which documents every variable and its default. An invalid inventory is not
    saved, and an existing one is never overwritten.
    """
    from cpkit.inventory.template import InitRequest, create_inventory

    request = InitRequest(
        target=target,
        control_plane=_parse_machines("--control-plane", control_plane),
        load_balancers=_parse_machines("--load-balancer", load_balancer or []),
        workers=_parse_machines("--worker", worker or []),
        endpoint=endpoint,
        user=user,
        key=key,
        kubernetes_version=kubernetes_version,
    )
    names = [name for name, _ in (*request.control_plane, *request.load_balancers, *request.workers)]
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"the name {twice} is given twice", hint="Each machine has a name of its own, and one role.")
    directory = create_inventory(request)
    named = directory.name if directory.parent.name == "inventories" and "/" not in target else str(directory)
    text = f"""Wrote {directory}/hosts.yml and {directory}/group_vars/all.yml.

Next, once the machines' host keys are in ~/.ssh/known_hosts:
  cpkit preflight -i {quote(named)}
  cpkit bootstrap -i {quote(named)}"""
    print_result(output, text, inventory=directory)


def _parse_machines(option: str, values: list[str]) -> tuple[tuple[str, str], ...]:
    found: list[tuple[str, str]] = []
    for word in (word.strip() for value in values for word in value.split(",")):
        name, equals, address = word.partition("=")
        if not (name and equals and address):
            raise UsageError(
                f"{option}: {word!r} is not NAME=ADDRESS", hint="For example cp1=192.0.2.11,cp2=192.0.2.12"
            )
        found.append((name, address))
    return tuple(found)


adopt_app = new_app()


@adopt_app.command(
    epilog=examples(
        "cpkit adopt prod --host cp1=192.0.2.11 --user admin --dry-run",
        "cpkit adopt prod --host cp1=192.0.2.11 --user admin",
        "cpkit adopt prod --host cp1=203.0.113.1,cp2=203.0.113.2,cp3=203.0.113.3 --user admin --key ~/.ssh/id_ed25519",
        note="Exit codes: 0 cluster discovered, 3 refused, 4 a node's state is unknown.",
    )
)
def adopt(
    target: TargetArgument,
    *,
    host: Annotated[
        list[str],
        typer.Option(
            metavar=MACHINES,
            help="A control-plane node, named as in `kubectl get nodes`. List other nodes only if their SSH "
            "address differs from their node address.",
        ),
    ],
    user: UserOption = "",
    key: KeyOption = "",
    ssh_args: Annotated[
        str,
        typer.Option(
            metavar="OPTIONS", help="Additional ssh options, for example `-o ProxyJump=admin@bastion.example.org`."
        ),
    ] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the discovered cluster without writing an inventory.")
    ] = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Generate an inventory for a running kubeadm or Kubespray cluster.

    No host is changed. With the inventory, cpkit can check health and certificates, and take and verify backups. For
    kubeadm clusters, it can also renew certificates, restore, and upgrade.

    If the cluster is not supported, cpkit refuses and explains why. An existing inventory is never overwritten.
    """
    from cpkit.operations.adopt.adopt import AdoptRequest, adopt
    from cpkit.output.adoption import adoption_json, adoption_text

    hosts = _parse_machines("--host", host)
    request = AdoptRequest(target, hosts, user, key, ssh_args, sudo_password(ask_become_pass), dry_run)
    with run_view() as view:
        found = adopt(request, view.status)
    echo(adoption_json(found) if output == "json" else adoption_text(found))


schema_app = new_app()


@schema_app.command(epilog=examples("cpkit schema | jq '.properties | keys'"))
def schema(
    *,
    hosts: Annotated[bool, typer.Option("--hosts", help="Print the schema for hosts.yml instead.")] = False,
) -> None:
    """Print the JSON Schema for group_vars/all.yml, with the description, type, and default of every variable."""
    from cpkit.inventory.spec import hosts_schema, variables_schema

    echo(json.dumps(hosts_schema() if hosts else variables_schema(), indent=2))


preflight_app = new_app()


@preflight_app.command(
    epilog=examples("cpkit preflight -i prod", "cpkit preflight -i prod --ignore memory,cpu -o json")
)
def preflight(
    inventory: InventoryOption,
    *,
    ignore: IgnoreOption = None,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Check that hosts are ready for bootstrap, and suggest fixes.

    Nothing is installed. cpkit briefly opens ports to test connectivity, and writes a 5 MB temporary file to measure
    the etcd disk.

    Exit codes: 0 ready, 3 a check failed, 4 a node's state is unknown.
    """
    from cpkit.health.preflight_report import run_preflight

    cluster = load_cluster(inventory, ask_become_pass, instead="cpkit health")
    with run_view() as view:
        report = run_preflight(cluster, ignore=split_names(ignore), progress=view.status)
    _print_preflight(report, output)
    raise typer.Exit(report.exit_code)


def _print_preflight(report: "PreflightReport", output: OutputFormat) -> None:
    from cpkit.output.plans import preflight_json, preflight_page
    from cpkit.output.terminal import Terminal

    if output == "json":
        echo(json.dumps(preflight_json(report), indent=2, ensure_ascii=False))
    else:
        Terminal().print(preflight_page(report))


bootstrap_app = new_app()
KubeconfigOption = Annotated[
    Path | None, typer.Option(help="Path to write the kubeconfig to.", show_default="~/.kube/CLUSTER.conf")
]
MergeOption = Annotated[bool, typer.Option("--merge", help="Merge into the kubeconfig, keeping its other clusters.")]


@bootstrap_app.command(
    epilog=examples(
        "cpkit bootstrap -i prod",
        "cpkit bootstrap -i prod --dry-run --diff",
        "cpkit bootstrap -i prod --yes --kubeconfig ~/.kube/config --merge",
    )
)
def bootstrap(
    inventory: InventoryOption,
    *,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    diff: Annotated[bool, typer.Option("--diff", help="Show a diff of every file, except secrets.")] = False,
    ignore: IgnoreOption = None,
    kubeconfig: KubeconfigOption = None,
    merge: MergeOption = False,
    kubelets: Annotated[
        bool,
        typer.Option(
            "--kubelets", help="Add kubelets to a control plane that an earlier release installed without them."
        ),
    ] = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Create a highly available cluster.

    cpkit runs the preflight checks, asks you to confirm the plan, installs the cluster, and verifies its health. To
    resume an interrupted run, run the same command again. An existing cluster is never reinitialized.
    """
    from cpkit.health.checks import exit_code
    from cpkit.operations.bootstrap import BootstrapOptions, bootstrap

    cluster = load_cluster(inventory, ask_become_pass, instead="cpkit health")
    options = BootstrapOptions(split_names(ignore), dry_run, diff, kubeconfig, merge, kubelets)
    with run_view(output) as view:
        result = bootstrap(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {"changed": result.changed, "seconds": result.seconds, "availability": result.availability}
    problems = [asdict(finding) for finding in result.findings if finding.blocks]
    places = {"kubeconfig": result.kubeconfig, "directory": result.directory}
    print_result(output, _format_bootstrapped(inventory, options, result), **fields, problems=problems, **places)
    raise typer.Exit(exit_code(result.findings))


def _format_bootstrapped(inventory: str, options: "BootstrapOptions", result: "BootstrapResult") -> str:
    from cpkit.text import join, plural

    changed = f"{result.changed} {plural('change', result.changed)}"
    if options.dry_run:
        return f"\nDry run: {changed} would be made; nothing was changed. {result.seconds:.1f} s"
    tolerance = next((f.text for f in result.findings if f.check == "etcd.quorum"), "")
    missing = sorted({finding.node for finding in result.findings if finding.blocks})
    how = f"works without {join(missing)}, which is unreachable" if missing else "is healthy"
    lines = ["", f"{result.cluster} {how}: {changed}, {result.seconds:.1f} s. {tolerance}".rstrip()]
    lines += [f"Once {join(missing)} is back, add it with the same command."] if missing else []
    lines += [f"API availability: {result.availability}"] if result.availability else []
    return "\n".join(
        [
            *lines,
            "",
            "Next:",
            f"  export KUBECONFIG={result.kubeconfig}",
            "  kubectl get nodes",
            f"  cpkit health -i {quote(inventory)}",
            "",
            f"Run directory: {result.directory}",
            f"Equivalent Ansible command: {result.command}",
        ]
    )


kubeconfig_app = new_app()


@kubeconfig_app.command(
    epilog=examples(
        "cpkit kubeconfig -i prod",
        "cpkit kubeconfig -i prod --kubeconfig ~/.kube/config --merge",
        "cpkit kubeconfig -i prod --oidc --scope groups",
    )
)
def kubeconfig(
    inventory: InventoryOption,
    *,
    kubeconfig: KubeconfigOption = None,
    merge: MergeOption = False,
    oidc: Annotated[
        bool, typer.Option("--oidc", help="Write a kubeconfig for users who log in through OIDC with kubelogin.")
    ] = False,
    issuer: Annotated[
        str, typer.Option("--issuer", metavar="URL", help="With --oidc, the issuer to use if there are several.")
    ] = "",
    scope: Annotated[
        list[str] | None, typer.Option("--scope", help="With --oidc, a scope to request. Can be repeated.")
    ] = None,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Copy the current admin kubeconfig from the control plane to this machine.

    Use this command on a new workstation, or when the certificate in your kubeconfig has expired.
    """
    from cpkit.kube import PEOPLE, check_kubeconfig_path, default_kubeconfig_path, write_kubeconfig, write_login

    if not oidc and (issuer or scope):
        raise UsageError("--issuer and --scope are for a kubeconfig of people", hint="Add --oidc.")
    cluster = load_cluster(inventory, ask_become_pass)
    path = kubeconfig or default_kubeconfig_path(f"{cluster.name}-{PEOPLE}" if oidc else cluster.name)
    if oidc:
        chosen = _choose_issuer(cluster.spec.login_issuers, issuer)
        check_kubeconfig_path(path, cluster.name, merge=merge, user=PEOPLE)
        write_login(cluster, chosen, scope or (), path, merge=merge)
        then = "kubectl krew install oidc-login\n  kubectl auth whoami"
    else:
        check_kubeconfig_path(path, cluster.name, merge=merge)
        write_kubeconfig(cluster, path, merge=merge)
        then = "kubectl get nodes"
    print_result(output, f"Next:\n  export KUBECONFIG={path}\n  {then}", kubeconfig=path)


def _choose_issuer(issuers: "tuple[Issuer, ...]", url: str) -> "Issuer":
    if not issuers:
        raise UsageError("the inventory has no OIDC issuer", hint="Set kube_apiserver_authentication: docs/login.md")
    found = [each for each in issuers if url in {"", each.url}]
    if len(found) != 1:
        text = f"{url} is no issuer of the inventory" if url else "the inventory has several issuers"
        raise UsageError(text, hint=f"Name one with --issuer: {', '.join(each.url for each in issuers)}")
    return found[0]


plan_app = new_app()
PlanOnlyOption = Annotated[
    list[str] | None, typer.Option("--only", metavar="NODE[,NODE]", help="Compare only these nodes.")
]


@plan_app.command(
    epilog=examples(
        "cpkit plan -i prod",
        "cpkit plan -i prod --only cp1",
        "cpkit plan -i prod -o json",
        note="Exit codes: 0 no drift, 3 the cluster does not exist, 4 unknown, 5 drift found.",
    )
)
def plan(
    inventory: InventoryOption,
    *,
    only: PlanOnlyOption = None,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Show drift between the inventory and the nodes, which `cpkit reconfigure` would correct.

    The Ansible roles run in check mode, so nothing is changed. The comparison covers everything that they install:
    files, systemd units, flags of running processes, binaries, and certificates.
    """
    from cpkit.operations.reconfigure import ReconfigureOptions, preview_changes
    from cpkit.output.plans import drift_json, drift_page
    from cpkit.output.terminal import Terminal

    cluster = load_cluster(inventory, ask_become_pass, instead="kubeadm upgrade diff, on a control-plane node")
    with run_view() as view:
        found = preview_changes(cluster, ReconfigureOptions(split_names(only)), view).plan
    if output == "json":
        echo(json.dumps(drift_json(found), indent=2))
    else:
        Terminal().print(drift_page(found), soft_wrap=True)
    raise typer.Exit(Exit.DIFFERENT if found.drifted else 0)


reconfigure_app = new_app()
OnlyOption = Annotated[list[str] | None, typer.Option("--only", metavar="NODE[,NODE]", help="Change only these nodes.")]


@reconfigure_app.command(
    epilog=examples(
        "cpkit plan -i prod",
        "cpkit reconfigure -i prod --dry-run",
        "cpkit reconfigure -i prod --yes",
        "cpkit reconfigure -i prod --only cp1",
    )
)
def reconfigure(
    inventory: InventoryOption,
    *,
    only: OnlyOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    allow_degraded: AllowDegradedOption = False,
    remove_timers: Annotated[
        bool,
        typer.Option(
            "--remove-timers", help="Remove the certificate and backup timers that an earlier release installed."
        ),
    ] = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Apply inventory changes to a running cluster, such as flags, SANs, and etcd, HAProxy, or kubelet settings.

    Edit the inventory, review `cpkit plan`, and then run this command. Only services whose files changed are restarted.
    cpkit changes one node at a time, with health checks in between, and leaves the etcd leader for last. If a node does
    not become healthy, cpkit restores its previous files and stops.

    The first Ctrl-C stops the run after the current node. To resume, run the same command again.
    """
    from cpkit.operations.reconfigure import ReconfigureOptions, reconfigure

    cluster = load_cluster(
        inventory, ask_become_pass, instead=f"{MANUAL}/kubeadm/kubeadm-reconfigure/", kubespray="upgrade-cluster.yml"
    )
    options = ReconfigureOptions(split_names(only), dry_run, allow_degraded, remove_timers)
    with run_view(output) as view:
        done = reconfigure(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {"changed": len(done.plan.changes) if done.turns or done.seconds else 0, "availability": done.availability}
    turns = [str(turn) for turn in done.turns]
    text = reconfigure_summary(inventory, done, dry_run=dry_run)
    print_result(output, text, **fields, turns=turns, dry_run=dry_run, directory=done.directory)
    if done.plan.refusals:
        raise typer.Exit(Exit.REFUSED)


def reconfigure_summary(inventory: str, done: "ReconfigureResult", *, dry_run: bool) -> str:
    from cpkit.operations.reconfigure import format_drift
    from cpkit.text import plural

    lines = format_drift(done.plan)
    if not done.plan.rounds:
        return "\n".join(lines)
    if dry_run:
        return "\n".join([*lines, "", f"Dry run: nothing was changed.\nEquivalent Ansible command: {done.command}"])
    changes, nodes = len(done.plan.changes), len({change.node for change in done.plan.changes})
    count = f"{changes} {plural('change', changes)} on {nodes} {plural('node', nodes)}, {done.seconds:.1f} s"
    lines = ["", f"{done.plan.cluster}: {count}; every node matches the inventory."]
    if done.plan.left:
        again = f"cpkit reconfigure -i {quote(inventory)}"
        lines[-1] = f"{done.plan.cluster}: {count}. Left for another run: {', '.join(done.plan.left)}: {again}"
    lines += format_availability(done.availability, done.terms)
    return "\n".join([*lines, *(format_files(done.directory) if done.directory else [])])


reset_app = new_app()


@reset_app.command(
    epilog=examples(
        "cpkit reset -i prod --dry-run",
        "cpkit reset -i prod",
        "cpkit reset -i prod --confirm prod --no-backup --lost cp3",
    )
)
def reset(
    inventory: InventoryOption,
    *,
    no_backup: Annotated[bool, typer.Option("--no-backup", help="Do not take a backup first.")] = False,
    lost: Annotated[
        list[str] | None, typer.Option("--lost", metavar="NODE[,NODE]", help="Unreachable nodes to skip.")
    ] = None,
    confirm: ConfirmOption = "",
    dry_run: DryRunOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Take a backup, then tear down the cluster.

    cpkit stops the services on every host. It moves etcd data, keys, systemd units, and configuration to a dated
    directory in /var/lib/cpkit/aside. Nothing is deleted, and the hosts are ready for another bootstrap.
    """
    from cpkit.cli.backup import encryption_wanted
    from cpkit.operations.reset import ResetOptions, reset

    cluster = load_cluster(inventory, ask_become_pass, instead="kubeadm reset, on each node", kubespray="reset.yml")
    wanted = not no_backup and not dry_run and bool(cluster.spec.backup_store)
    key = encryption_wanted(cluster.spec.backup_recipients) if wanted else None
    options = ResetOptions(no_backup, split_names(lost), key, dry_run)
    with run_view(output) as view:
        done = reset(cluster, options, view, confirm=confirm_by_name(view, cluster.name, confirm))
    print_result(
        output,
        _reset_summary(inventory, cluster.name, done),
        changed=done.done,
        backup=done.backup,
        directory=done.directory,
    )


def _reset_summary(inventory: str, name: str, done: "ResetResult") -> str:
    from cpkit.operations.reset import ASIDE, LEFT

    if not done.done:
        return f"{done.plan}\n\nDry run: nothing was changed.\nEquivalent Ansible command: {done.command}"
    lines = [f"\n{name} is down, {done.seconds:.1f} s. Its data is in {ASIDE} on each machine."]
    lines += [f"Backup: {done.backup}"] if done.backup else []
    return "\n".join(
        [
            *lines,
            "On the machines stay, until you remove them:",
            *(f"  {what:27}{command}" for what, command in LEFT.items()),
            f"To create a new cluster on the same machines: cpkit bootstrap -i {quote(inventory)}",
            f"Run directory: {done.directory}",
            f"Equivalent Ansible command: {done.command}",
        ]
    )

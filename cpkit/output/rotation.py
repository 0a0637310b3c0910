"""Format the results of certificate renewals and CA rotations."""

from datetime import UTC, datetime
from pathlib import Path
from shlex import quote

from cpkit.change.leaves import RotateCertsOptions
from cpkit.inventory.cluster import Cluster
from cpkit.operations.external_ca import README, ExternalCaResult, file_name
from cpkit.operations.rotate_ca import RotateCaResult, format_manual_steps
from cpkit.operations.rotate_certs import RotateCertsResult, format_rotation_plan
from cpkit.output.results import DRY_RUN, format_dry_run, format_files
from cpkit.pki.ca_rotation import WORDS, option_names
from cpkit.text import counted


def renewal_summary(inventory: str, cluster: str, options: RotateCertsOptions, result: RotateCertsResult) -> str:
    written = [f"Kubeconfig: {result.kubeconfig}"] if result.kubeconfig else []
    if not result.plan.order:
        return "\n".join(
            [f"{cluster}: no certificates need renewal. List them: cpkit certs -i {quote(inventory)}", *written]
        )
    if options.dry_run:
        return format_dry_run(format_rotation_plan(cluster, result.plan), result.command)
    width = max((len(due.name) for due, _ in result.renewed), default=0)
    rows = [
        f"  {due.node}  {due.name:{width}}  {due.serial[:12] or '-':12} → {new[:12]}" for due, new in result.renewed
    ]
    how = "controllers were restarted" if result.plan.restarts else "without a restart"
    count = f"{counted(len(rows), 'certificate')} on {counted(len(result.plan.order), 'node')}"
    lines = [*rows, "", f"{cluster}: renewed {count} in {result.seconds:.1f} s, {how}."]
    lines += [f"API availability: {result.availability}"] if result.availability else []
    lines += written or [f"Your kubeconfig was not changed; write a new one: cpkit kubeconfig -i {quote(inventory)}"]
    return "\n".join([*lines, *format_files(result.directory)])


def ca_rotation_summary(inventory: str, cluster: Cluster, result: RotateCaResult) -> str:
    what = ", ".join(WORDS[name] for name in result.plan.names)
    if not result.availability:
        lines = [f"{cluster.name}: an earlier run has already replaced {what}."]
    elif result.paused:
        # Round up to the first full minute in which the rotation can continue.
        after = (
            f", not before {datetime.fromtimestamp(result.until + 60, UTC):%Y-%m-%d %H:%M} UTC" if result.until else ""
        )
        clients = [
            f"  {client.user} from {client.address}, {client.seconds:.0f} s ago" for client in result.old_clients
        ]
        lines = [
            f"{cluster.name}: {what}: new keys are in use, old keys are still trusted ({result.seconds:.0f} s).",
            *(["Clients that do not use a certificate from the new CA yet:", *clients] if clients else []),
            "Paused before distrusting the old CAs and keys. Before you continue, update:",
            *format_manual_steps(cluster, result.plan.names),
            f"For the commands, see docs/runbooks/replace-ca.md. Then continue{after}:",
            f"  cpkit rotate-certs -i {quote(inventory)} {option_names(result.plan.names)}",
        ]
    else:
        lines = [
            f"{cluster.name}: {what}: replaced in {result.seconds:.0f} s, verified by {result.proven} TLS handshakes.",
            f"Earlier backups contain the old keys; take a new backup: cpkit backup etcd -i {quote(inventory)}",
        ]
    lines += [f"API availability: {result.availability}"] if result.availability else []
    if result.kubeconfig:
        lines += [f"Kubeconfig: {result.kubeconfig}"]
    elif "cluster" in result.plan.names:
        when = "will stop working" if result.paused else "no longer works"
        lines += [f"Your kubeconfig {when}; write a new one: cpkit kubeconfig -i {quote(inventory)}"]
    return "\n".join([*lines, *format_files(result.directory)])


def external_ca_summary(
    inventory: str, cluster: str, directory: Path, result: ExternalCaResult, *, dry_run: bool
) -> str:
    if result.requested:
        first, count = result.requested[0], counted(len(result.requested), "certificate")
        if dry_run:
            return f"{cluster}: would write requests for {count} to {directory}.{DRY_RUN}"
        return "\n".join(
            [
                f"{cluster}: wrote requests for {count} to {directory}. {README} lists their CAs, subjects, and SANs.",
                f"Save each certificate next to its request: {file_name(first, 'crt')} for {file_name(first, 'csr')}.",
                "Then install them:",
                f"  cpkit rotate-certs -i {quote(inventory)} --csr-dir {quote(str(directory))}",
                f"Run directory: {result.directory}",
            ]
        )
    if not result.installed:
        return f"{cluster}: nothing to request or install. List certificates: cpkit certs -i {quote(inventory)}"
    if dry_run:
        return f"{cluster}: all {len(result.installed)} certificates in {directory} can be installed.{DRY_RUN}"
    width = max(len(leaf) for (_, leaf), _ in result.installed)
    lines = [f"  {node}  {leaf:{width}}  → {serial[:12]}" for (node, leaf), serial in result.installed]
    count = counted(len(lines), "certificate")
    lines += ["", f"{cluster}: installed {count} in {result.seconds:.1f} s, without a restart."]
    lines += [f"API availability: {result.availability}"]
    lines += [f"Kubeconfig: {result.kubeconfig}"] if result.kubeconfig else []
    return "\n".join([*lines, *format_files(result.directory)])

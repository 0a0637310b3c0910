"""Format the results of certificate renewals and CA rotations."""

from datetime import UTC, datetime
from pathlib import Path
from shlex import quote

from cpkit.change.leaves import RotateCertsOptions
from cpkit.inventory.cluster import Cluster
from cpkit.operations.external_ca import README, ExternalCaResult, file_name
from cpkit.operations.rotate_ca import RotateCaResult, format_manual_steps
from cpkit.operations.rotate_certs import RotateCertsResult, format_rotation_plan
from cpkit.output.results import DRY_RUN, format_files
from cpkit.pki.ca_rotation import WORDS, option_names


def _count(number: int) -> str:
    return f"{number} {'certificate' if number == 1 else 'certificates'}"


def renewal_summary(inventory: str, cluster: str, options: RotateCertsOptions, done: RotateCertsResult) -> str:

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


def ca_rotation_summary(inventory: str, cluster: Cluster, done: RotateCaResult) -> str:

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


def external_ca_summary(inventory: str, cluster: str, folder: Path, done: ExternalCaResult, *, dry_run: bool) -> str:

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

"""Format the results of bootstrap and reset."""

from shlex import quote

from cpkit.operations.bootstrap import BootstrapOptions, BootstrapResult
from cpkit.operations.reset import ASIDE, LEFT, ResetResult
from cpkit.output.results import format_dry_run
from cpkit.text import counted, join


def bootstrap_summary(inventory: str, options: BootstrapOptions, result: BootstrapResult) -> str:
    changed = counted(result.changed, "change")
    if options.dry_run:
        return f"\nDry run: {changed} would be made; nothing was changed. {result.seconds:.1f} s"
    tolerance = next((finding.text for finding in result.findings if finding.check == "etcd.quorum"), "")
    missing = sorted({finding.node for finding in result.findings if finding.blocks})
    how = f"is running without {join(missing)}, which is unreachable" if missing else "is healthy"
    lines = ["", f"{result.cluster} {how}: {changed}, {result.seconds:.1f} s. {tolerance}".rstrip()]
    lines += [f"Once {join(missing)} is back, run the same command again to add it."] if missing else []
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


def reset_summary(inventory: str, name: str, result: ResetResult) -> str:
    if not result.done:
        return format_dry_run(result.plan, result.command)
    lines = [f"\n{name} is down, {result.seconds:.1f} s. Its data is in {ASIDE} on each host."]
    lines += [f"Backup: {result.backup}"] if result.backup else []
    return "\n".join(
        [
            *lines,
            "These remain on the hosts until you remove them:",
            *(f"  {what:27}{command}" for what, command in LEFT.items()),
            f"To create a new cluster on the same hosts: cpkit bootstrap -i {quote(inventory)}",
            f"Run directory: {result.directory}",
            f"Equivalent Ansible command: {result.command}",
        ]
    )

"""Format the results of bootstrap and reset."""

from shlex import quote

from cpkit.operations.bootstrap import BootstrapOptions, BootstrapResult
from cpkit.operations.reset import ASIDE, LEFT, ResetResult
from cpkit.text import join, plural


def bootstrap_summary(inventory: str, options: BootstrapOptions, result: BootstrapResult) -> str:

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


def reset_summary(inventory: str, name: str, done: ResetResult) -> str:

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

"""cpkit health and gate."""

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import echo, print_json, print_page
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from cpkit.health.checks import Finding
    from cpkit.snapshot.model import Snapshot


HealthFormat = Literal["table", "json", "prometheus"]
health_app = new_app()
WATCH_EVERY = 2.0  # seconds
HEALTH_EXAMPLES = examples(
    "cpkit health -i prod",
    "cpkit health -i prod --watch",
    "cpkit health -i prod -o prometheus > cpkit.new; mv cpkit.new cpkit.prom",
    note="Exit codes: 0 healthy, 3 unhealthy, 4 unknown.",
)


@health_app.command(epilog=HEALTH_EXAMPLES)
def health(
    inventory: opt.Inventory,
    *,
    output: Annotated[HealthFormat, typer.Option("--output", "-o", help="Output format.")] = "table",
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 seconds until Ctrl-C.")] = False,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Also list checks that passed.")] = False,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=1,
            max=600,
            help="Seconds to wait for nodes to respond. Later results count as unknown.",
            show_default="20, or 1 per node if that is more",
        ),
    ] = None,
    ask_become_pass: opt.AskBecomePass = False,
) -> None:
    """Check every node, and report whether the cluster is healthy.

    This command works even if the API is down, etcd has no quorum, or nodes are unreachable. Anything that cannot be
    read is reported as unknown, which does not count as healthy.
    """
    from cpkit.health.checks import exit_code, judge
    from cpkit.output.health import health_json, health_page
    from cpkit.output.metrics import health_metrics
    from cpkit.snapshot.collect import collect

    cluster = load_cluster(inventory, ask_become_pass)

    def read() -> "tuple[Snapshot, tuple[Finding, ...]]":
        snapshot = collect(cluster, deadline=timeout)
        return snapshot, judge(snapshot)

    if watch:
        if output != "table":
            raise UsageError("--watch works only with -o table")
        _watch_health(read, everything=everything)
        return
    snapshot, findings = read()
    if output == "table":
        print_page(health_page(snapshot, findings, everything=everything))
    else:
        echo((health_json if output == "json" else health_metrics)(snapshot, findings).rstrip("\n"))
    raise typer.Exit(exit_code(findings))


def _watch_health(read: "Callable[[], tuple[Snapshot, tuple[Finding, ...]]]", *, everything: bool) -> None:
    from rich.live import Live

    from cpkit.output.health import health_page
    from cpkit.output.terminal import Terminal

    with Live(console=Terminal(), screen=True, auto_refresh=False) as live:
        while True:
            began = time.monotonic()
            snapshot, findings = read()
            live.update(health_page(snapshot, findings, everything=everything), refresh=True)
            time.sleep(max(0.1, WATCH_EVERY - (time.monotonic() - began)))


gate_app = new_app()
GATE_EXAMPLES = examples(
    "cpkit gate before cp2 -i prod",
    "cpkit gate after cp2 -i prod --wait 60",
    note="Exit codes: 0 the gate passed, 3 the gate failed, 4 unknown.",
)


@gate_app.command(epilog=GATE_EXAMPLES)
def gate(
    stage: Annotated[
        Literal["before", "after"],
        typer.Argument(help="before: check that the node can go down now. after: check that it is healthy again."),
    ],
    node: opt.NodeArgument,
    inventory: opt.Inventory,
    *,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to keep retrying until the gate passes.")] = 0.0,
    allow_degraded: opt.AllowDegraded = False,
    ignore: Annotated[
        list[str] | None,
        typer.Option("--ignore", metavar="CHECK[,CHECK]", help="Checks to ignore for this node."),
    ] = None,
    output: opt.Output = "table",
    ask_become_pass: opt.AskBecomePass = False,
) -> None:
    """Check whether a node is safe to take down, or whether it is healthy again afterward."""
    from cpkit.health.checks import exit_code
    from cpkit.operations.gate import Question, ask_gate, format_gate_answer

    question = Question(stage, node, wait, allow_degraded, opt.split_names(ignore), pods=True)
    findings = ask_gate(load_cluster(inventory, ask_become_pass), question)
    code = exit_code(findings)
    if output == "json":
        document = {"schema": 1, "node": node, "stage": stage, "yes": code == 0, "findings": [*map(asdict, findings)]}
        print_json(document)
    else:
        echo(format_gate_answer(question, findings))
    raise typer.Exit(code)

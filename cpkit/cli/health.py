"""cpkit health and gate."""

import json
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from cpkit.cli import complete
from cpkit.cli.options import (
    AllowDegradedOption,
    AskBecomePassOption,
    InventoryOption,
    OutputOption,
    echo,
    examples,
    load_cluster,
    new_app,
    split_names,
)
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
    note="Exit code: 0 healthy, 3 not healthy, 4 unknown.",
)


@health_app.command(epilog=HEALTH_EXAMPLES)
def health(
    inventory: InventoryOption,
    *,
    output: Annotated[HealthFormat, typer.Option("--output", "-o", help="How to print the result.")] = "table",
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 seconds until Ctrl-C.")] = False,
    everything: Annotated[bool, typer.Option("--all", "-a", help="List passed checks, too.")] = False,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=1,
            max=600,
            help="Seconds to wait for nodes; what is late is unknown.",
            show_default="20, with many nodes one for each",
        ),
    ] = None,
    ask_become_pass: AskBecomePassOption = False,
) -> None:
    """Read every node once, and report whether the cluster is healthy.

    Works with the API down, without quorum and with nodes that do not answer: what cannot be read is unknown, and
    unknown is not healthy.
    """
    from cpkit.health.checks import exit_code, judge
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
    _print_health(snapshot, findings, output, everything=everything)
    raise typer.Exit(exit_code(findings))


def _print_health(
    snapshot: "Snapshot", findings: "tuple[Finding, ...]", form: HealthFormat, *, everything: bool
) -> None:
    if form == "table":
        from cpkit.output.health import health_page
        from cpkit.output.terminal import Terminal

        Terminal().print(health_page(snapshot, findings, everything=everything))
        return
    from cpkit.output.health import health_json, health_metrics

    echo((health_json if form == "json" else health_metrics)(snapshot, findings).rstrip("\n"))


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
    note="Exit code: 0 yes, 3 no, 4 unknown.",
)


@gate_app.command(epilog=GATE_EXAMPLES)
def gate(
    stage: Annotated[
        Literal["before", "after"],
        typer.Argument(help="before: may the node go down now? after: is it back and healthy?"),
    ],
    node: Annotated[
        str, typer.Argument(metavar="NODE", help="A node of the inventory.", autocompletion=complete.nodes)
    ],
    inventory: InventoryOption,
    *,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to keep trying until the answer is yes.")] = 0.0,
    allow_degraded: AllowDegradedOption = False,
    ignore: Annotated[
        list[str] | None,
        typer.Option("--ignore", metavar="CHECK[,CHECK]", help="Checks of this node to ignore."),
    ] = None,
    output: OutputOption = "table",
    ask_become_pass: AskBecomePassOption = False,
) -> None:
    """Check whether a node is safe to take down now, or whether it is back and healthy."""
    from cpkit.health.checks import exit_code
    from cpkit.operations.gate import Question, ask_gate, format_gate_answer

    asked = Question(stage, node, wait, allow_degraded, split_names(ignore), pods=True)
    findings = ask_gate(load_cluster(inventory, ask_become_pass), asked)
    code = exit_code(findings)
    if output == "json":
        document = {"schema": 1, "node": node, "stage": stage, "yes": code == 0, "findings": [*map(asdict, findings)]}
        echo(json.dumps(document, indent=2))
    else:
        echo(format_gate_answer(asked, findings))
    raise typer.Exit(code)

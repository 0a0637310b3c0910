"""Measure cpkit in a lab of its own, and print the results in the format of docs/benchmarks.md."""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from bench.commands import COMMANDS, measure_commands
from bench.lab import describe_machine, fresh_machines, own_lab, settle
from bench.parts import ONE_CLUSTER, OWN_LABS, PARTS
from bench.results import Part, Results, Row, read_results
from cpkit.lab.containers import down
from tests.e2e.cluster import bootstrap

PAGE = Path(__file__).resolve().parent.parent / "docs" / "benchmarks.md"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, metavar="PART", help=f"measure only these: {', '.join(PARTS)}"
    )
    parser.add_argument("--against", metavar="COMMIT", help="measure the part `commands` with an earlier commit, too")
    parser.add_argument(
        "--commands", nargs="+", choices=COMMANDS, metavar="NAME", help=f"time only these: {', '.join(COMMANDS)}"
    )
    parser.add_argument("--write", action="store_true", help="write docs/benchmarks.md instead of printing it")
    parser.add_argument("--save", type=Path, metavar="FILE", help="save the results as JSON, after each part")
    parser.add_argument("--read", type=Path, metavar="FILE", help="show saved results; with --only, remeasure parts")
    options = parser.parse_args()
    results = read_results(options.read) if options.read else Results({})
    default = ["commands"] if options.against or options.commands else [] if options.read else PARTS
    names = [name for name in PARTS if name in (options.only or default)]
    if names:
        results = measure(
            results,
            names,
            options.save,
            partial(measure_commands, against=options.against or "", names=options.commands or COMMANDS),
        )
    if options.write:
        PAGE.write_text(results.page(published=True))
    else:
        print(results.page())
    sys.exit(any(results.parts[name].failed for name in names))


def measure(
    results: Results, names: Sequence[str], saved: Path | None, commands: Callable[[Path], Iterator[Row]]
) -> Results:
    """Run the parts in order. After a part fails, the next one gets a new cluster."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # so that the lab is still deleted
    results, cluster = replace(results, machine=describe_machine()), None
    with own_lab() as lab, tempfile.TemporaryDirectory() as directory:
        for name in names:
            print(f"{name} …", file=sys.stderr)
            rows: list[Row] = []
            date, load, failed = datetime.now(UTC), 0.0, ""
            try:
                if name in OWN_LABS:
                    down(lab.name, lambda _: None)
                    measurements = {**OWN_LABS, "commands": commands}[name](Path(directory))
                else:
                    if cluster is None:
                        fresh_machines(lab.name)
                        cluster = bootstrap(lab, Path(directory))
                    cluster.wait_until_healthy()
                    measurements = ONE_CLUSTER[name](cluster)
                settle()
                load = os.getloadavg()[0]
                for row in measurements:
                    rows.append(row)
                    print(row, file=sys.stderr)
            except Exception as error:
                traceback.print_exc()
                # A command line would fill the page with local paths.
                text = "" if isinstance(error, subprocess.SubprocessError) else str(error).partition("\n")[0]
                cluster, failed = None, text or type(error).__name__
            about = " ".join((PARTS[name].__doc__ or "").split())
            part = Part(about, f"{date:%Y-%m-%d %H:%M} UTC", load, tuple(rows), failed, results.machine["CPU"])
            results = replace(results, parts={**results.parts, name: part})
            if saved:
                results.save(saved)
    return results


if __name__ == "__main__":
    main()

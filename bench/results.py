"""Benchmark results, and the page that shows them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

INTRO = """\
# Benchmarks

`make bench` runs these benchmarks, and `python -m bench --write` updates this page. `make bench AGAINST=COMMIT` \
compares the [everyday commands](#commands) with an earlier commit.

Unless a section says otherwise, the lab has three control-plane nodes, two load balancers, and two workers. They are \
containers that share one host with cpkit and any other load, so the ratios are more meaningful than the absolute \
times. Each ratio is the result divided by a baseline from the same run. Each section states its processor; do not \
compare times between different processors.
"""
COLUMNS = ("Measurement", "Result", "Baseline", "Ratio")


@dataclass(frozen=True)
class Row:
    """One measurement, its baseline, and its target: a minimum for a rate, a maximum for anything else."""

    what: str
    value: float
    unit: str = "s"
    peer: str = ""
    peer_value: float = 0.0
    bound: float | None = None
    of_peer: bool = False  # the bound is for value / peer_value
    ratio_only: bool = False  # another part has the absolute figure, so the published page omits it

    @property
    def met(self) -> bool:
        if self.bound is None:
            return True
        value = self.value / self.peer_value if self.of_peer else self.value
        return value >= self.bound if self.is_rate else value <= self.bound

    @property
    def is_rate(self) -> bool:
        return self.unit.endswith("/s")

    @property
    def target(self) -> str:
        if self.bound is None:
            return ""
        unit = "times the baseline" if self.of_peer else self.unit
        target = f"at {'least' if self.is_rate else 'most'} {self.bound:.3g} {unit}".rstrip()
        return target if self.met else f"**not met:** {target}"

    def format(self, *, published: bool) -> str:
        """Format a table row. The published page leaves out the internal targets."""
        result = f"{_number(self.value)} {self.unit}".rstrip()
        baseline = f"{self.peer}: {_number(self.peer_value)} {self.unit}".rstrip() if self.peer else ""
        if published and self.ratio_only:
            result, baseline = "", self.peer
        ratio = f"{self.value / self.peer_value:.2f}" if self.peer_value else ""
        return _table_row([self.what, result, baseline, ratio, *([] if published else [self.target])])

    def __str__(self) -> str:
        return self.format(published=False)


@dataclass(frozen=True)
class Part:
    """The measurements of one subject; `failed` explains why some are missing."""

    about: str
    date: str
    load: float  # the load average before the run
    rows: tuple[Row, ...]
    failed: str = ""
    cpu: str = "an unrecorded processor"

    def format(self, *, published: bool) -> str:
        columns = [*COLUMNS, *([] if published else ["Target"])]
        rows = [row.format(published=published) for row in self.rows]
        table = "\n".join([_table_row(columns), _table_row(["---"] * len(columns)), *rows]) if rows else ""
        failed = f"**Failed:** {self.failed}" if self.failed else ""
        when = f"Measured {self.date} on {self.cpu}. Load average before the run: {self.load:.1f}."
        return "\n\n".join(text for text in (self.about, table, failed, when) if text)


@dataclass(frozen=True)
class Results:
    """All parts by name, and the machine they were measured on."""

    machine: Mapping[str, str]
    parts: Mapping[str, Part] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")

    def page(self, *, published: bool = False) -> str:
        parts = [f"## {name.capitalize()}\n\n{part.format(published=published)}\n" for name, part in self.parts.items()]
        machine = "\n".join(f"- {name}: {value}" for name, value in self.machine.items())
        return "\n".join([INTRO, *parts, f"## Test environment\n\n{machine}\n"])


def read_results(path: Path) -> Results:
    """Read results that `Results.save` wrote."""
    body = json.loads(path.read_text())
    parts = {
        name: Part(**part | {"rows": tuple(Row(**row) for row in part["rows"])}) for name, part in body["parts"].items()
    }
    return Results(body["machine"], parts)


def _table_row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _number(value: float) -> str:
    digits = 0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2
    return f"{value:.{digits}f}"

"""Render a run's timeline as an HTML report."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path

from cpkit.errors import CpkitError, visible
from cpkit.paths import replace_file
from cpkit.runs.history import RunRecord
from cpkit.text import format_time

PAGE = "report.html"
WIDTH, LEFT, RIGHT = 1100.0, 120.0, 20.0
TOP, LANE, BAR, STRIP, GAP, CHART = 8.0, 38.0, 18.0, 6.0, 34.0, 130.0
COLORS = 6  # one per kind of step
TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 14400, 43200, 86400)
STATES = {
    "good": "the node's API server responded",
    "away": "API server restarting",
    "bad": "requests failed",
    "reign": "etcd leader, sampled between steps",
    "medianbox": "median latency",
    "slowestbox": "maximum latency",
}


@dataclass(frozen=True)
class Box:
    """A rectangle, its CSS class, and its tooltip."""

    x: float
    y: float
    width: float
    height: float
    kind: str
    title: str
    text: str = ""


@dataclass(frozen=True)
class Mark:
    """A label and its position."""

    x: float
    y: float
    text: str
    title: str = ""


@dataclass(frozen=True)
class Chart:
    """Latency and failures over time."""

    top: float
    bottom: float
    limit: float  # milliseconds at the top of the chart
    median: tuple[str, ...]  # points of polylines
    slowest: tuple[str, ...]
    failures: tuple[Box, ...]


class Drawing:
    """The report's timeline: one lane per node, with API latency below."""

    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self._began, self._ended = record.began, max(record.ended, record.began + 0.1)
        self._nodes = record.availability.get("nodes") or {}
        names = ["", *sorted({step.node for step in record.turns} | set(self._nodes))]
        self._y = {name: TOP + LANE * number for number, name in enumerate(names)}
        self.width, self.left, self.right = WIDTH, LEFT, WIDTH - RIGHT
        self.lanes = [Mark(LEFT - 10, top + BAR - 4, name or "all nodes") for name, top in self._y.items()]
        kinds = {what: f"bar{n % COLORS}" for n, what in enumerate(dict.fromkeys(turn.kind for turn in record.turns))}
        self.bars = [
            self._box(
                step.began,
                step.ended,
                self._y[step.node],
                BAR,
                f"{kinds.get(step.kind, 'shared')} {step.outcome}",
                f"{step.name}: {step.outcome}, {step.seconds:.1f} s",
                step.kind,
            )
            for step in record.steps
        ]
        self.strips = [
            strip for node, probed in self._nodes.items() if probed["reached"] for strip in self._strips(node)
        ]
        ends = [*(change.at for change in record.leaders[1:]), record.ended]
        self.reigns = [
            self._box(
                change.at,
                ended,
                self._y[change.node] + BAR + STRIP + 4,
                4,
                "reign",
                f"{change.node} was the etcd leader in term {change.term}",
            )
            for change, ended in zip(record.leaders, ends, strict=False)
            if change.node in self._y and change.node
        ]
        self.leaders = [
            Mark(
                self._x(change.at),
                self._y.get(change.node, TOP) + BAR + STRIP + 6,
                "◆",
                f"etcd leader changed from {before.node or 'none'} to {change.node or 'none'}, term {change.term}",
            )
            for before, change in pairwise(record.leaders)
        ]
        bottom = TOP + LANE * len(self._y)
        self.chart = self._chart(bottom + GAP) if record.availability.get("series") else None
        bottom = self.chart.bottom if self.chart else bottom
        self.height = bottom + GAP
        self.ticks = list(self._ticks(bottom + 18))
        self.legend = [*((kind, what) for what, kind in kinds.items()), *(STATES.items() if self.chart else ())]

    def _x(self, at: float) -> float:
        share = (min(max(at, self._began), self._ended) - self._began) / (self._ended - self._began)
        return round(LEFT + share * (WIDTH - LEFT - RIGHT), 1)

    def _box(self, began: float, ended: float, y: float, height: float, kind: str, title: str, text: str = "") -> Box:
        x = self._x(began)
        return Box(x, y, max(round(self._x(ended) - x, 1), 1.0), height, kind, title, text)

    def _ticks(self, y: float) -> Iterator[Mark]:
        span = self._ended - self._began
        every = next((interval for interval in TICKS if span / interval <= 12), span)
        for number in range(int(span / every) + 1):
            seconds = number * every
            text = f"{seconds:g} s" if span < 600 else f"{seconds / 60:g} min"
            yield Mark(self._x(self._began + seconds), y, text)

    def _strips(self, node: str) -> Iterator[Box]:
        """Show how a node's API server responded, with one strip per run of seconds in the same state."""
        series = self._nodes[node]["series"]
        states = [
            "bad" if failed else "away" if away else "good" if requests else "none"
            for requests, failed, away in zip(series["requests"], series["failed"], series["away"], strict=True)
        ]
        for state, group in groupby(enumerate(states), key=lambda pair: pair[1]):
            seconds = [second for second, _ in group]
            began, ended = series["began"] + seconds[0], series["began"] + seconds[-1] + 1
            title = f"{node}: {STATES.get(state, 'no request')}, from {seconds[0]} to {seconds[-1] + 1} s"
            yield self._box(began, ended, self._y[node] + BAR + 2, STRIP, state, title)

    def _chart(self, top: float) -> Chart:
        series = self._record.availability["series"]
        slowest = max((latency for latency in series["slowest"] if latency is not None), default=1.0)
        limit = next((n * ten for ten in (1, 10, 100, 1000) for n in (1, 2, 5) if n * ten >= slowest), 10000)

        def lines(latencies: list[float | None]) -> Iterator[str]:
            for answered, group in groupby(enumerate(latencies), key=lambda pair: pair[1] is not None):
                if answered:
                    points = [(second + part, latency or 0) for second, latency in group for part in (0.1, 0.9)]
                    yield " ".join(
                        f"{self._x(series['began'] + at):.1f},{top + (1 - latency / limit) * CHART:.1f}"
                        for at, latency in points
                    )

        failures = [
            self._box(
                series["began"] + second,
                series["began"] + second + 1,
                top,
                CHART,
                "failure",
                f"{failed} of {series['requests'][second]} requests failed at {second} s",
            )
            for second, failed in enumerate(series["failed"])
            if failed
        ]
        median, slow = tuple(lines(series["median"])), tuple(lines(series["slowest"]))
        return Chart(top, top + CHART, limit, median, slow, tuple(failures))


def write_report(record: RunRecord, path: Path) -> Path:
    """Write a run's HTML report atomically."""
    try:
        replace_file(path, render_report(record))
    except OSError as error:
        raise CpkitError(
            f"cannot write {path}: {error.strerror}", hint="Choose another path with --file FILE."
        ) from error
    return path


def render_report(record: RunRecord) -> str:
    """Render the report. Autoescaping keeps text from nodes and users from being interpreted as HTML."""
    from jinja2 import Environment, PackageLoader

    environment = Environment(
        loader=PackageLoader("cpkit.runs", ""),
        autoescape=True,
        finalize=lambda value: visible(value) if isinstance(value, str) else value,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {"time": format_time, "seconds": format_duration}
    return environment.get_template("report.html.j2").render(run=record, drawing=Drawing(record))


def format_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 120 else f"{seconds / 60:.1f} min"

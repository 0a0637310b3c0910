"""Draw a run over time as an HTML page."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby, pairwise
from pathlib import Path

from cpkit.errors import CpkitError, visible
from cpkit.paths import replace_file
from cpkit.runs.history import RunRecord

PAGE = "report.html"
WIDTH, LEFT, RIGHT = 1100.0, 120.0, 20.0
TOP, LANE, BAR, STRIP, GAP, CHART = 8.0, 38.0, 18.0, 6.0, 34.0, 130.0
COLOURS = 6  # for the kinds of steps
TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 14400, 43200, 86400)
STATES = {
    "good": "the node's own API server answered",
    "away": "it was being restarted",
    "bad": "it failed",
    "reign": "led etcd, as seen between steps",
    "medianbox": "median latency",
    "slowestbox": "slowest answer",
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
    """A text at a place."""

    x: float
    y: float
    text: str
    title: str = ""


@dataclass(frozen=True)
class Chart:
    """Latency and failures over time."""

    top: float
    bottom: float
    limit: float  # milliseconds at its top
    median: tuple[str, ...]  # points of polylines
    slowest: tuple[str, ...]
    failures: tuple[Box, ...]


class Drawing:
    """Everything that the page's timeline shows: a lane for each node, and below them the API's latency."""

    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self._began, self._ended = record.began, max(record.ended, record.began + 0.1)
        self._nodes = record.availability.get("nodes") or {}
        names = ["", *sorted({step.node for step in record.turns} | set(self._nodes))]
        self._y = {name: TOP + LANE * number for number, name in enumerate(names)}
        self.width, self.left, self.right = WIDTH, LEFT, WIDTH - RIGHT
        self.lanes = [Mark(LEFT - 10, top + BAR - 4, name or "all nodes") for name, top in self._y.items()]
        kinds = {what: f"bar{n % COLOURS}" for n, what in enumerate(dict.fromkeys(each.kind for each in record.turns))}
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
        self.strips = [strip for node, seen in self._nodes.items() if seen["reached"] for strip in self._strips(node)]
        ends = [*(each.at for each in record.leaders[1:]), record.ended]
        self.reigns = [
            self._box(
                each.at,
                ended,
                self._y[each.node] + BAR + STRIP + 4,
                4,
                "reign",
                f"{each.node} led etcd in term {each.term}",
            )
            for each, ended in zip(record.leaders, ends, strict=False)
            if each.node in self._y and each.node
        ]
        self.leaders = [
            Mark(
                self._x(each.at),
                self._y.get(each.node, TOP) + BAR + STRIP + 6,
                "◆",
                f"{each.node or 'nobody'} leads etcd after {before.node or 'nobody'}, term {each.term}",
            )
            for before, each in pairwise(record.leaders)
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
        every = next((each for each in TICKS if span / each <= 12), span)
        for number in range(int(span / every) + 1):
            seconds = number * every
            text = f"{seconds:g} s" if span < 600 else f"{seconds / 60:g} min"
            yield Mark(self._x(self._began + seconds), y, text)

    def _strips(self, node: str) -> Iterator[Box]:
        """Show how a node's own API server answered, in strips of seconds that are alike."""
        series = self._nodes[node]["series"]
        states = [
            "bad" if failed else "away" if away else "good" if requests else "none"
            for requests, failed, away in zip(series["requests"], series["failed"], series["away"], strict=True)
        ]
        for state, group in groupby(enumerate(states), key=lambda each: each[1]):
            seconds = [second for second, _ in group]
            began, ended = series["began"] + seconds[0], series["began"] + seconds[-1] + 1
            title = f"{node}: {STATES.get(state, 'no request')}, from {seconds[0]} to {seconds[-1] + 1} s"
            yield self._box(began, ended, self._y[node] + BAR + 2, STRIP, state, title)

    def _chart(self, top: float) -> Chart:
        series = self._record.availability["series"]
        slowest = max((each for each in series["slowest"] if each is not None), default=1.0)
        limit = next((n * ten for ten in (1, 10, 100, 1000) for n in (1, 2, 5) if n * ten >= slowest), 10000)

        def lines(latencies: list[float | None]) -> Iterator[str]:
            for answered, group in groupby(enumerate(latencies), key=lambda each: each[1] is not None):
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
    """Write a run's page, whole or not at all."""
    try:
        replace_file(path, render_report(record))
    except OSError as error:
        raise CpkitError(f"cannot write {path}: {error.strerror}", hint="Name another one with --file FILE.") from error
    return path


def render_report(record: RunRecord) -> str:
    """Render the page; autoescape keeps whatever a node or a user has written from becoming HTML."""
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


def format_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def format_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 120 else f"{seconds / 60:.1f} min"

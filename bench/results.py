"""What was measured, and the page that shows it."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

INTRO = """\
# Benchmarks

Written by `python -m bench --write`; `make bench` prints the same.

Unless a part says otherwise, the lab has three control-plane nodes, two load balancers and two workers. They are \
containers that share one machine with cpkit and with whatever else runs there, so ratios say more \
than seconds: both sides were measured in the same run.
"""
HEAD = "| what | measured | compared with | bound |\n| --- | --- | --- | --- |"


@dataclass(frozen=True)
class Row:
    """One measurement, what it is compared with, and its bound: a minimum for a rate, a maximum for anything else."""

    what: str
    value: float
    unit: str = "s"
    peer: str = ""
    peer_value: float = 0.0
    bound: float | None = None
    of_peer: bool = False  # the bound is for value / peer_value

    @property
    def met(self) -> bool:
        if self.bound is None:
            return True
        value = self.value / self.peer_value if self.of_peer else self.value
        return value >= self.bound if self.is_rate else value <= self.bound

    @property
    def is_rate(self) -> bool:
        return self.unit.endswith("/s")

    def __str__(self) -> str:
        compared = bound = ""
        if self.peer:
            ratio = f"; {self.value / self.peer_value:.2f} times that" if self.peer_value else ""
            compared = f"{self.peer}: {_number(self.peer_value)} {self.unit}".rstrip() + ratio
        if self.bound is not None:
            unit = "times that" if self.of_peer else self.unit
            bound = f"at {'least' if self.is_rate else 'most'} {self.bound:.3g} {unit}".rstrip()
            bound = bound if self.met else f"**not met:** {bound}"
        measured = f"{_number(self.value)} {self.unit}".rstrip()
        return f"| {self.what} | {measured} | {compared} | {bound} |"


@dataclass(frozen=True)
class Part:
    """The measurements of one subject; `failed` says why some are missing."""

    about: str
    date: str
    load: float  # of the machine, before
    rows: tuple[Row, ...]
    failed: str = ""

    def __str__(self) -> str:
        table = "\n".join([HEAD, *map(str, self.rows)]) if self.rows else ""
        failed = f"**Failed:** {self.failed}" if self.failed else ""
        when = f"Measured {self.date}, with a load of {self.load:.1f} before."
        return "\n\n".join(text for text in (self.about, table, failed, when) if text)


@dataclass(frozen=True)
class Results:
    """All parts by name, and the machine they were measured on."""

    machine: Mapping[str, str]
    parts: Mapping[str, Part] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")

    def page(self) -> str:
        parts = [f"## {name.capitalize()}\n\n{part}\n" for name, part in self.parts.items()]
        machine = "\n".join(f"- {name}: {value}" for name, value in self.machine.items())
        return "\n".join([INTRO, *parts, f"## The machine\n\n{machine}\n"])


def read_results(path: Path) -> Results:
    """Read what `save` has written."""
    body = json.loads(path.read_text())
    parts = {
        name: Part(**part | {"rows": tuple(Row(**row) for row in part["rows"])}) for name, part in body["parts"].items()
    }
    return Results(body["machine"], parts)


def _number(value: float) -> str:
    digits = 0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2
    return f"{value:.{digits}f}"

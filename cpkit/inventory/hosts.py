"""A host's variables, and the file and line that each comes from."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cpkit.inventory.spec import ConnectionSpec, Role


@dataclass(frozen=True, order=True)
class Place:
    """A line in a file. Line 0 means the whole file."""

    file: Path
    line: int = 0

    def __str__(self) -> str:
        file = self.file.relative_to(Path.cwd()) if self.file.is_relative_to(Path.cwd()) else self.file
        return f"{file}:{self.line}" if self.line else str(file)


@dataclass(frozen=True, order=True)
class Problem:
    """An error or a warning about a line of the inventory."""

    place: Place
    text: str

    def __str__(self) -> str:
        return f"{self.place}: {self.text}"


@dataclass(frozen=True)
class Host:
    """A host and its variables: `written` as Ansible loaded them, and `values` with templates evaluated."""

    name: str
    role: Role
    place: Place
    written: dict[str, Any] = field(repr=False)
    values: dict[str, Any] = field(default_factory=dict, repr=False)
    warnings: list[Problem] = field(default_factory=list)

    def where(self, name: str, *inside: str | int) -> Place:
        return locate(self.written, self.place, name, *inside)

    def warn(self, name: str, text: str) -> None:
        """Record a warning about a variable."""
        self.warnings.append(Problem(self.where(name), text))

    @property
    def connection(self) -> dict[str, Any]:
        """The connection variables that are set."""
        return {name: self.values[name] for name in ConnectionSpec.model_fields if self.values.get(name) is not None}


def origin(value: object) -> Place | None:
    """Return the file and line from which Ansible loaded a value."""
    from ansible._internal._datatag._tags import Origin

    tag = value if isinstance(value, Origin) else Origin.get_tag(value)
    return Place(Path(tag.path), tag.line_num or 0) if tag and tag.path else None


def locate(value: Any, place: Place, *route: str | int) -> Place:
    """Follow a route of keys and indexes, and return the place of that value or of its closest parent."""
    for part in route:
        if isinstance(value, dict):  # true, false, and null have no line number, but their keys do
            place = next((line for key in value if key == part and (line := origin(key))), place)
        try:
            value = value[part]
        except (LookupError, TypeError):
            break
        line = origin(value)
        if line and not (isinstance(value, dict | list) and line.file == place.file):  # it starts below its key
            place = line
    return place

"""A Rich console that is safe for text from nodes, the API, and backup locations."""

from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType  # noqa: TID251 - the only allowed use
from rich.segment import Segment

from cpkit.errors import visible


class Terminal(Console):
    """A console that never interprets markup, and that escapes control characters."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **settings)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render to styled segments, escaping their text."""
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(visible(segment.text), segment.style)

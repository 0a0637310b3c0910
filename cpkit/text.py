"""Format counts, lists, and times for messages."""

from collections.abc import Iterable
from datetime import UTC, datetime


def plural(word: str, count: int) -> str:
    return word if count == 1 else f"{word}s"


def counted(count: int, noun: str) -> str:
    return f"{count} {plural(noun, count)}"


def format_time(timestamp: float) -> str:
    return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M:%S} UTC"


def join(names: Iterable[str]) -> str:
    """Join names as in a sentence: `a`, `a and b`, `a, b and c`."""
    listed = list(names)
    if len(listed) < 2:
        return "".join(listed)
    return f"{', '.join(listed[:-1])} and {listed[-1]}"

"""Helpers for building sentences."""

from collections.abc import Iterable


def plural(word: str, count: int) -> str:
    return word if count == 1 else f"{word}s"


def join(names: Iterable[str]) -> str:
    """Names as a sentence lists them: `a`, `a and b`, `a, b and c`."""
    listed = list(names)
    if len(listed) < 2:
        return "".join(listed)
    return f"{', '.join(listed[:-1])} and {listed[-1]}"

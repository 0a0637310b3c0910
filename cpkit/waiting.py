"""Wait for conditions, with timeouts that the inventory can lengthen for slow hosts."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic, sleep
from typing import TypeVar

T = TypeVar("T")
PAUSE = 0.5  # seconds between two checks
SLOW_HOSTS = "If the hosts are only slow, raise cluster_timeout_scale in the inventory."

_scale = ContextVar("timeout_scale", default=1)


@contextmanager
def timeouts_scaled(factor: int) -> Iterator[None]:
    """Multiply the timeout of every wait in the block."""
    token = _scale.set(factor)
    try:
        yield
    finally:
        _scale.reset(token)


def scaled(seconds: float) -> float:
    """Return how long a wait with this timeout lasts."""
    return seconds * _scale.get()


def wait_for(look: Callable[[], T], enough: Callable[[T], bool], *, timeout: float, pause: float = PAUSE) -> T:
    """Call `look` until its result is enough or the scaled timeout expires, and return the last result."""
    end = monotonic() + scaled(timeout)
    while not enough(seen := look()) and monotonic() < end:
        sleep(pause)
    return seen

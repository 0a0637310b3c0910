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


def wait_for(
    look: Callable[[], T], enough: Callable[[T], bool], *, timeout: float, pause: float = PAUSE, exact: bool = False
) -> T:
    """Call `look` until its result is enough or the timeout expires, and return the last result.

    The timeout is scaled unless it is `exact`, as one from the command line is.
    """
    deadline = monotonic() + (timeout if exact else scaled(timeout))
    rest = min(_scale.get() - 1, 2)  # on slow hosts, back-to-back checks would starve what they are waiting for
    while True:
        began = monotonic()
        if enough(result := look()) or monotonic() >= deadline:
            return result
        sleep(pause + rest * (monotonic() - began))

"""Spread expensive test cases over successive runs of a test file."""

import math
import os

ROUND = int(os.environ.get("CPKIT_TEST_ROUND") or 0)  # how often the file has passed; `make test-due` sets it


def this_round(cases, count, round_number=ROUND):
    """Return at most `count` evenly spaced cases, in order. Consecutive rounds cover all of them."""
    cases = list(cases)
    stride = math.ceil(len(cases) / count)
    chosen = cases[round_number % stride :: stride]
    print(f"CPKIT_TEST_ROUND={round_number}: {chosen}")  # noqa: T201 - needed to repeat a failure
    return chosen

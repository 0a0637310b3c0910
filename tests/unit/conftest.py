"""Speed up test collection, and make Hypothesis repeatable and independent of the machine's speed."""

import gc

from hypothesis import settings


def pytest_configure() -> None:
    settings.register_profile("repeatable", deadline=None, derandomize=True)
    settings.load_profile("repeatable")
    gc.disable()  # imports and collection allocate only long-lived objects


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.enable()

"""Run the journey on machines that have every supported trait in docs/machines.md."""

import pytest

from tests.e2e.test_journey import *  # noqa: F403 - its fixtures and tests, in their order

pytestmark = pytest.mark.long(minutes=26)


@pytest.fixture(scope="module")
def traits():
    return "all"

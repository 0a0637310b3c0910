"""Fixtures of the end-to-end tests."""

import secrets
import signal
from collections.abc import Iterator

import pytest

from cpkit.inventory.spec import OF_NEW_CLUSTERS
from tests.e2e.lab import Lab, LabFactory, run_cpkit, set_variables

pytest.register_assert_rewrite(*(f"tests.e2e.{name}" for name in ("background", "playbooks", "upgrades")))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print a failure at once; the summary may be many minutes away."""
    if report.failed:
        print(f"\n{report.longreprtext}", flush=True)  # noqa: T201


@pytest.fixture(scope="session", autouse=True)
def _ctrl_c() -> None:
    """Restore the SIGINT handler: a shell ignores the signal in background jobs, and cpkit would inherit that."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module")
def make_lab() -> Iterator[LabFactory]:
    """Create labs on demand, one at a time: a new lab deletes the previous one, and the module's end deletes the last.

    `addons=False` disables NetworkPolicies, metrics-server and the metrics relay.
    """
    names: list[str] = []

    def delete() -> None:
        while names:
            run_cpkit("lab", "down", names.pop())

    def make(
        *,
        nodes: int = 3,
        balancers: int = 2,
        workers: int = 0,
        spare: int = 0,
        version: str = "",
        like: str = "",
        addons: bool = True,
    ) -> Lab:
        delete()
        lab = Lab(f"e{secrets.token_hex(3)}")
        names.append(lab.name)
        wanted = {"nodes": nodes, "balancers": balancers, "workers": workers, "spare": spare}
        sizes = [word for name, count in wanted.items() for word in (f"--{name}", str(count))]
        others = {"kubernetes-version": version, "like": like}
        sizes += [word for option, value in others.items() if value for word in (f"--{option}", value)]
        done = run_cpkit("lab", "up", lab.name, *sizes)
        assert done.returncode == 0, done.stderr
        if not addons:
            set_variables(lab, **dict.fromkeys(OF_NEW_CLUSTERS, False))
        return lab

    yield make
    delete()

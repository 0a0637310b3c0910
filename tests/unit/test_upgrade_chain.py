"""Plan an upgrade over several minors."""

import pytest

from cpkit.errors import UsageError
from cpkit.operations.upgrade.plan import plan_upgrade
from cpkit.operations.upgrade.target import upgrade_chain, upgrade_target
from cpkit.snapshot.model import Snapshot
from cpkit.versions import version_table
from tests.unit.test_upgrade_plan import SPEC, cluster_at, target

ROWS = version_table().minors
OLD = SPEC.model_copy(update={"cluster_kubernetes_version": "1.35.4"})


def oldest() -> Snapshot:
    return cluster_at("1.35.4", "3.6.16")


def test_an_upgrade_over_two_minors_has_a_step_for_each() -> None:
    steps = upgrade_chain(oldest(), upgrade_target(OLD, oldest(), to="1.37"))
    assert steps == tuple(target(str(ROWS[series].kubernetes), str(ROWS[series].etcd)) for series in ("1.36", "1.37"))
    assert plan_upgrade(oldest(), steps[0]).refusals == ()
    assert plan_upgrade(cluster_at("1.36.3", "3.6.16"), steps[1]).refusals == ()


def test_an_interrupted_chain_resumes_with_the_lowest_version() -> None:
    interrupted = cluster_at("1.36.3", cp2_kube_scheduler="1.35.4")
    assert [step.kubernetes.series for step in upgrade_chain(interrupted, target("1.37.2"))] == ["1.36", "1.37"]
    assert len(upgrade_chain(cluster_at("1.36.3", cp2_kube_apiserver="1.37.2"), target("1.37.2"))) == 1


@pytest.mark.parametrize("etcd", ["3.6.16", "3.6.14"])
def test_a_chain_never_moves_etcd_beyond_the_target_or_back(etcd: str) -> None:
    first, last = upgrade_chain(cluster_at("1.35.4", "3.6.14"), target("1.37.2", etcd))
    assert (str(first.etcd), str(last.etcd)) == (etcd, etcd)


def test_a_single_step_and_a_rollback_are_not_split() -> None:
    for wanted in (target("1.36.4"), target("1.37.2"), target("1.35.4", verb="Roll back")):
        assert upgrade_chain(cluster_at(), wanted) == (wanted,)


def test_an_upgrade_to_an_unknown_minor_is_not_split_and_so_refused() -> None:
    (only,) = upgrade_chain(oldest(), target("1.39.0"))
    assert {refusal.rule for refusal in plan_upgrade(oldest(), only).refusals} == {"skip"}


def test_a_rollback_safe_upgrade_covers_one_minor_only() -> None:
    with pytest.raises(UsageError, match="cannot skip minor versions") as refused:
        upgrade_chain(oldest(), upgrade_target(OLD, oldest(), to="1.37", rollback_safe=True))
    assert "--to 1.36 --rollback-safe" in refused.value.hint

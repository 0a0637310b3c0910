from pathlib import Path

import pytest

from cpkit.errors import Refused, UsageError
from cpkit.operations.drill import choose_scratch, copied_flags, differing_counts


def test_object_counts_must_match_the_manifest() -> None:
    assert differing_counts({"pods": 1, "secrets": 2}, {"pods": 1, "secrets": 2}) == ""
    assert differing_counts(None, {"pods": 1}) == ""
    assert differing_counts({"secrets": 2, "leases": 1}, {"secrets": 1}) == "leases 0 of 1, secrets 1 of 2"
    assert "and 2 more" in differing_counts(dict.fromkeys("abcde", 1), {})


def test_only_flags_that_decide_how_objects_are_read_are_copied() -> None:
    flags = {"feature-gates": "A=true,B=false", "etcd-servers": "https://192.0.2.1:2379"}
    assert copied_flags(flags) == {"feature-gates": "A=true,B=false", "service-cluster-ip-range": "10.96.0.0/12"}
    assert copied_flags({"service-cluster-ip-range": "10.1.0.0/16"}) == {"service-cluster-ip-range": "10.1.0.0/16"}


def test_restored_data_stays_in_memory() -> None:
    assert choose_scratch(None, 1000).is_dir()
    with pytest.raises(Refused, match="MiB is needed"):
        choose_scratch(None, 1 << 50)
    with pytest.raises(Refused, match="/proc is not in memory"):
        choose_scratch(Path("/proc"), 1)
    with pytest.raises(UsageError):
        choose_scratch(Path("/no/such/directory"), 1)

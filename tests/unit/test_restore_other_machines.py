"""Which backups are restored only with `--other-machines`, and which one is the latest."""

from functools import cache
from pathlib import Path

import pytest

from cpkit.backup.archive import Manifest, NoSuchBackup
from cpkit.backup.catalog import LATEST, write_manifest
from cpkit.backup.store import open_store
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.operations.restore.checks import choose_backup, format_other_machines, is_of_other_machines
from tests.unit.cases import cases
from tests.unit.manifests import make_manifest

OLD = {"a1": "10.9.0.1", "a2": "10.9.0.2", "a3": "10.9.0.3"}


@cache
def cluster() -> Cluster:
    return load_inventory(Path(__file__).parents[2] / "inventories" / "lab")


OWN = {"cp1": "10.203.0.11", "cp2": "10.203.0.12", "cp3": "10.203.0.13"}


def manifest(nodes: dict[str, str], *, of: str = "lab", endpoint: str = "10.9.0.9:6443") -> Manifest:
    return make_manifest(cluster=of, nodes=nodes, endpoint=endpoint)


@cases(
    ("of", "nodes", "other"),
    [
        ("lab", OWN, False),
        ("lab", OWN | {"cp4": "10.9.0.4"}, False),  # one was removed since
        ("lab", {"cp1": OWN["cp1"]}, True),  # one was added
        ("lab", OWN | {"cp3": "10.9.0.3"}, True),
        ("lab", OLD, True),
        ("prod", OWN, True),
    ],
)
def test_a_backup_is_of_other_machines_if_it_lacks_one_of_these(of: str, nodes: dict[str, str], *, other: bool) -> None:
    assert is_of_other_machines(cluster(), manifest(nodes, of=of)) is other


def test_the_plan_warns_of_another_endpoint_and_of_the_old_cluster() -> None:
    text = format_other_machines(cluster(), manifest(OLD))
    assert f"The endpoint was 10.9.0.9:6443 and is now {cluster().endpoint}" in text
    assert "make sure that the old cluster is completely stopped" in text
    assert "endpoint" not in format_other_machines(cluster(), manifest(OLD, endpoint=str(cluster().endpoint)))
    assert format_other_machines(cluster(), manifest(OWN)) == ""


def test_the_latest_backup_is_one_of_this_cluster(tmp_path: Path) -> None:
    def put(name: str, of: str) -> None:
        item = make_manifest(cluster=of, name=name)
        for key, content in item.objects.items():
            (tmp_path / key).write_bytes(bytes(content.size))
        write_manifest(store, item)

    old, own = "prod-20310306T070809Z-r42", "lab-20310305T070809Z-r42"
    with open_store(str(tmp_path)) as store:
        with pytest.raises(NoSuchBackup, match="no backup of lab") as none:
            choose_backup(store, LATEST, "lab")
        assert not none.value.hint
        put(old, "prod")
        with pytest.raises(NoSuchBackup) as other:
            choose_backup(store, LATEST, "lab")
        assert "It has backups of prod" in other.value.hint
        put(own, "lab")
        assert choose_backup(store, LATEST, "lab").name == own
        assert choose_backup(store, old, "lab").name == old

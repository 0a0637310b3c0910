"""Write versions into an inventory without changing any other byte."""

from pathlib import Path

import pytest

from cpkit.inventory.edit import write_versions
from cpkit.inventory.load import load_inventory

HOSTS = "all:\n  children:\n    control_plane:\n      hosts:\n        cp1: {ansible_host: 192.0.2.1}\n"
BASE = "# Ours.\ncluster_name: prod\ncluster_endpoint: 192.0.2.1\n"
WANTED = {"cluster_kubernetes_version": "1.37.2"}


@pytest.fixture
def variables(tmp_path: Path) -> Path:
    (tmp_path / "hosts.yml").write_text(HOSTS)
    (tmp_path / "group_vars").mkdir()
    path = tmp_path / "group_vars" / "all.yml"
    path.touch(mode=0o640)
    return path


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("cluster_kubernetes_version: 1.36.3\n", "cluster_kubernetes_version: 1.37.2\n"),
        ('cluster_kubernetes_version: "1.36.3"  # ours\n', 'cluster_kubernetes_version: "1.37.2"  # ours\n'),
        ("", "cluster_kubernetes_version: 1.37.2\n"),
        (
            "# cluster_kubernetes_version: 1.35.4\nartifacts_source:   auto\n",
            "# cluster_kubernetes_version: 1.35.4\nartifacts_source:   auto\ncluster_kubernetes_version: 1.37.2\n",
        ),
    ],
)
def test_a_plain_line_is_replaced_or_added(variables: Path, before: str, after: str) -> None:
    variables.write_text(BASE + before)
    hosts = variables.parents[1] / "hosts.yml"
    assert write_versions(hosts, WANTED) == variables
    assert variables.read_text() == BASE + after
    assert str(load_inventory(hosts).spec.kubernetes) == "1.37.2"
    assert variables.stat().st_mode & 0o777 == 0o640
    assert [path.name for path in variables.parent.iterdir()] == ["all.yml"]


@pytest.mark.parametrize(
    ("before", "value", "after"),
    [
        ("", "1.36", 'cluster_emulated_version: "1.36"\n'),
        ('cluster_emulated_version: ""  # none\n', "1.36", 'cluster_emulated_version: "1.36"  # none\n'),
        ("cluster_emulated_version: '1.36'\n", "", "cluster_emulated_version: ''\n"),
    ],
)
def test_a_minor_stays_a_string_and_can_be_removed(variables: Path, before: str, value: str, after: str) -> None:
    variables.write_text(f"{BASE}cluster_kubernetes_version: 1.37.2\n{before}")
    hosts = variables.parents[1] / "hosts.yml"
    assert write_versions(hosts, {"cluster_emulated_version": value}) == variables
    assert variables.read_text() == f"{BASE}cluster_kubernetes_version: 1.37.2\n{after}"
    assert load_inventory(hosts).spec.cluster_emulated_version == value


def test_a_version_that_another_file_sets_is_left_to_the_user(variables: Path) -> None:
    variables.write_text(BASE)
    (variables.parent / "control_plane.yml").write_text("cluster_kubernetes_version: 1.36.3\n")
    assert write_versions(variables.parents[1] / "hosts.yml", WANTED) is None
    assert variables.read_text() == BASE


def test_a_line_with_more_than_a_plain_value_is_left_to_the_user(variables: Path) -> None:
    text = f"{BASE}cluster_kubernetes_version: &version 1.36.3\n"
    variables.write_text(text)
    assert write_versions(variables.parents[1] / "hosts.yml", WANTED) is None
    assert variables.read_text() == text


def test_nothing_is_written_if_the_inventory_would_become_invalid(variables: Path) -> None:
    variables.write_text(BASE)
    assert write_versions(variables.parents[1] / "hosts.yml", {"cluster_kubernetes_version": "1.99.0"}) is None
    assert variables.read_text() == BASE


@pytest.mark.parametrize(
    ("named", "named_etcd", "kubernetes", "etcd"),
    [
        ("", "", "1.36.3", "3.6.16"),
        ("1.35.4", "", "1.35.4", "3.6.16"),
        ("1.36.8", "", "1.36.8", "3.6.16"),
        ("1.37.2", "", "1.37.2", "3.7.3"),
        ("1.37.3", "", "1.37.3", "3.7.3"),
        ("1.36.7", "auto", "1.36.7", "3.6.16"),
        ("1.36.8", "auto", "1.36.8", "3.6.18"),
    ],
)
def test_an_inventory_means_the_same_versions_with_every_later_table(
    variables: Path, named: str, named_etcd: str, kubernetes: str, etcd: str
) -> None:
    variables.write_text(f"{BASE}cluster_kubernetes_version: '{named}'\ncluster_etcd_version: '{named_etcd}'\n")
    spec = load_inventory(variables.parents[1]).spec
    assert (str(spec.kubernetes), str(spec.etcd)) == (kubernetes, etcd)

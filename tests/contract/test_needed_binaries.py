"""Commands fetch only the binaries that they need."""

import filecmp
import json
import runpy
import subprocess
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from cpkit.backup.catalog import write_manifest
from cpkit.backup.store import open_store
from cpkit.backup.verify import VerifiedBackup
from cpkit.binaries.cache import ETCD, KUBERNETES, Cache, host_arch
from cpkit.binaries.fetch import CONTROL_PLANE_ONLY, Extras, fetch, node_targets
from cpkit.change import binaries
from cpkit.change.components import Target
from cpkit.cli.artifacts import artifacts_app
from cpkit.cli.restore import restore_app
from cpkit.inventory.load import load_inventory
from cpkit.operations.drill import sandbox
from cpkit.output.progress import TextView
from cpkit.snapshot.restore import RestoreFacts
from cpkit.versions import version_table
from tests.contract.artifact_server import Site, serve
from tests.contract.cli import invoke
from tests.unit.health_snapshots import captured
from tests.unit.manifests import make_manifest

PLUGIN = Path(__file__).parents[2] / "playbooks/plugins/action/cpkit_binaries.py"
VERSION = version_table().meant()
ETCD_VERSION = version_table().etcd(VERSION)
TARGETS = {target.product: target for target in node_targets(VERSION, ETCD_VERSION, Extras(metrics=True))}


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    """The URL of a mirror that has everything; the cache is empty."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with serve(Site()) as site:
        for target in TARGETS.values():
            site.publish(target, dict.fromkeys(target.product.binaries, target.key.encode()))
        yield site.url


@pytest.fixture
def inventory(tmp_path, mirror):
    def write(**variables):
        variables |= {
            "cluster_name": "prod",
            "cluster_endpoint": "192.0.2.11",
            "cluster_kubernetes_version": str(VERSION),
            "cluster_etcd_version": str(ETCD_VERSION),
            "artifacts_source": mirror,
        }
        groups = {"control_plane": {"hosts": {"cp1": {"ansible_host": "192.0.2.11"}}}}
        (tmp_path / "hosts.yml").write_text(json.dumps({"all": {"children": groups, "vars": variables}}))
        return tmp_path / "hosts.yml"

    return write


def fetched():
    return {target.product.name for target in Cache.default().targets()}


@pytest.mark.parametrize(("product", "only"), [(ETCD, ["etcdutl"]), (KUBERNETES, ["kubeadm", "kubelet", "kubectl"])])
def test_a_task_needs_only_the_binaries_that_it_names(mirror, product, only):
    fetch(TARGETS[product], source=mirror)
    arguments = {"kubernetes": str(VERSION), "etcd": str(ETCD_VERSION), "only": only}
    needed = runpy.run_path(str(PLUGIN))["find_binaries"](arguments, host_arch(), {})
    assert {binary.name for binary in needed} == {*only}


def test_a_binary_is_sent_in_parts_of_limited_size(tmp_path):
    plugin, sizes = runpy.run_path(str(PLUGIN)), []
    source, target = tmp_path / "kubelet", tmp_path / "it's staged"
    source.write_bytes(Random(1).randbytes(plugin["PART_SIZE"] + 1))

    def execute(command, in_data):
        sizes.append(len(in_data))
        return {"rc": subprocess.run(["sh", "-c", command], input=in_data, check=False).returncode}

    action, binary = SimpleNamespace(_low_level_execute_command=execute), SimpleNamespace(path=source)
    plugin["ActionModule"]._send(action, binary, str(target))
    assert sizes == [plugin["PART_SIZE"], 1]
    assert filecmp.cmp(source, target, shallow=False)


def test_a_drill_needs_only_kubernetes_and_etcd(mirror, tmp_path):
    for product in (KUBERNETES, ETCD):
        fetch(TARGETS[product], source=mirror)
    with sandbox(str(VERSION), str(ETCD_VERSION), tmp_path) as box:
        assert all(Path(box.program(name)).is_file() for name in ("etcd", "etcdutl", "kube-apiserver", "kubectl"))


@pytest.mark.parametrize(
    ("variables", "products"),
    [
        ({}, "kubernetes etcd flannel coredns pause containerd runc cni"),
        ({"cluster_pod_network": "none"}, "kubernetes etcd coredns pause containerd runc cni"),
        ({"cluster_layout": "kubeadm"}, "kubernetes etcd"),
    ],
    ids=["default", "own CNI plugin", "kubeadm"],
)
def test_an_inventory_needs_only_what_its_cluster_runs(inventory, mirror, variables, products):
    path = inventory(**variables)
    invoke(artifacts_app, "fetch", "-i", str(path), "--source", mirror)
    assert fetched() == {*products.split()}
    binaries.fetch_binaries(load_inventory(path), TextView())
    assert fetched() == {*products.split()}


def test_a_restore_of_a_kubeadm_cluster_fetches_only_etcd(inventory, tmp_path, monkeypatch):
    """The nodes and the backup's content are replaced: the restore stops after its checks."""
    manifest = make_manifest()
    with open_store(str(tmp_path)) as store:
        write_manifest(store, manifest)
    stubs = {
        "read_restore_facts": {"cp1": RestoreFacts(cluster="prod", member=True)},
        "verify_backup": VerifiedBackup(manifest, {}, manifest.snapshot),
        "collect": captured("healthy"),
        "raise_blocking": None,
    }
    for name, result in stubs.items():
        monkeypatch.setattr(f"cpkit.operations.restore.restore.{name}", lambda *_, result=result, **__: result)
    path = inventory(cluster_layout="kubeadm")
    invoke(restore_app, "etcd", manifest.name, "-i", str(path), "--store", str(tmp_path), "--dry-run")
    assert fetched() == {"etcd"}


def test_workers_need_nothing_of_the_control_plane(inventory):
    cluster = load_inventory(inventory(cluster_metrics_server=True))
    binaries.fetch_binaries(cluster, TextView(), without=CONTROL_PLANE_ONLY)
    assert fetched() == {"kubernetes", "flannel", "pause", "containerd", "runc", "cni"}


@pytest.mark.parametrize(("packaged", "products"), [(True, set()), (False, {"kubernetes"})])
def test_a_kubeadm_upgrade_needs_kubernetes_only_for_nodes_without_packages(
    inventory, server, monkeypatch, packaged, products
):
    monkeypatch.setattr(binaries, "FIND_PACKAGE", f"exit {int(not packaged)}")
    cluster = replace(load_inventory(inventory(cluster_layout="kubeadm")), control_plane=(server.node(),))
    binaries.fetch_for_upgrade(cluster, TextView(), Target(VERSION, ETCD_VERSION))
    assert fetched() == products

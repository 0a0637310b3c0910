"""Manual edits are told from what the real kubeadm writes."""

import json
import time
from pathlib import Path

import pytest

from cpkit.operations.upgrade.kubeadm import read_node_drift
from cpkit.snapshot.adoption import undone_in
from tests.contract.kubeadm_node import KubeadmNode, kubeadm_binary

COUNT = "    - --snapshot-count=10000\n"
KIND = "kind: KubeletConfiguration\n"
ENV = "    env: [{name: ETCD_INITIAL_ROOT, value: hunter2}]\n    image:"


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = KubeadmNode(tmp_path, kubeadm_binary())
    node.use(monkeypatch)
    return node


def edits(node, *upgrade_args, modified=0.0):
    """The lines that an upgrade would change, by file name."""
    drift = read_node_drift(node, node.config(modified), upgrade_args)
    assert drift.difference.error == ""
    assert [*(node.root / "tmp").iterdir()] == []
    return {
        Path(undone.manifest).name: [" ".join(line.split()) for line in undone.lines]
        for undone in undone_in({"cp1": drift.difference})
    }


def test_edits_to_etcd_and_the_kubelet_are_listed(node):
    node.install()
    assert edits(node) == {}
    node.edit("etcd.yaml", COUNT, f"{COUNT}    - --quota-backend-bytes\n    - '8589934592'\n")
    node.edit("etcd.yaml", "    image:", ENV)
    node.edit("etcd.yaml", "failureThreshold: 8", "failureThreshold: 20")
    node.edit("etcd.yaml", "memory: 100Mi", "memory: 2Gi")
    node.edit("etcd.yaml", "  volumes:\n", "  volumes:\n  - {name: backups, hostPath: {path: /srv}}\n")
    node.edit("etcd.yaml", "    - --client-cert-auth=true\n", "")
    node.edit("kube-scheduler.yaml", "    - --leader-elect=true\n", "    - --leader-elect=true\n    - --v=2\n")
    node.edit("config.yaml", KIND, f"{KIND}maxPods: 250\nfailSwapOn: false\nevictionHard: {{nodefs.available: 5%}}\n")
    node.edit("config.yaml", "cgroupDriver: systemd", "cgroupDriver: cgroupfs")
    assert {name: set(lines) for name, lines in edits(node).items()} == {
        "etcd.yaml": {
            "- - --quota-backend-bytes=8589934592",
            "- env[ETCD_INITIAL_ROOT].value: (hidden)",
            "- livenessProbe.failureThreshold: 20",
            "+ livenessProbe.failureThreshold: 8",
            "- resources.requests.memory: 2Gi",
            "+ resources.requests.memory: 100Mi",
            "- spec.volumes[backups].hostPath.path: /srv",
            "+ - --client-cert-auth=true",
        },
        "kube-scheduler.yaml": {"- - --v=2"},
        "config.yaml": {
            "- maxPods: 250",
            "- failSwapOn: false",
            "- evictionHard.nodefs.available: 5%",
            "- cgroupDriver: cgroupfs",
            "+ cgroupDriver: systemd",
        },
    }
    assert edits(node, "--etcd-upgrade=false", "--skip-phases", "kubelet-config").keys() == {"kube-scheduler.yaml"}


def test_a_worker_has_a_ca_without_a_key_and_only_its_kubelet_is_compared(node):
    node.role = "worker"
    node.install()
    node.run(["kubeadm", "init", "phase", "certs", "ca", f"--cert-dir={node.root}/ca", "--kubernetes-version=v1.36.0"])
    (node.root / "ca/ca.crt").rename(node.root / "pki/ca.crt")
    (node.root / "pki/ca.key").unlink()
    assert edits(node) == {}
    node.edit("config.yaml", KIND, f"{KIND}resolvConf: /etc/own.conf\n")
    assert "- resolvConf: /etc/own.conf" in edits(node)["config.yaml"]


def test_edits_that_the_configuration_also_has_survive(node):
    node.install()
    node.edit("etcd.yaml", COUNT, f"{COUNT}    - --quota-backend-bytes=8589934592  # raised\n")
    node.edit("config.yaml", "syncFrequency: 0s", "syncFrequency: 5m\nreadOnlyPort: 0\nmaxPods: 250")
    quota = {"name": "quota-backend-bytes", "value": "8589934592"}
    node.cluster = {"etcd": {"local": {"dataDir": str(node.root / "etcd"), "extraArgs": [quota]}}}
    node.kubelet = {"syncFrequency": "5m", "readOnlyPort": 0, "maxPods": 250}
    assert edits(node) == {}


def test_an_addition_to_the_configuration_is_no_edit_on_nodes_that_predate_it(node):
    node.install()
    node.kubelet = {"maxPods": 250}
    assert edits(node, modified=time.time() + 60) == {}
    assert edits(node) == {"config.yaml": ["+ maxPods: 250"]}


def test_a_deleted_flag_is_an_edit_even_if_the_configuration_changed_later(node):
    node.install()
    node.edit("etcd.yaml", COUNT, "")
    node.cluster = {"scheduler": {"extraArgs": [{"name": "v", "value": "2"}]}}
    assert edits(node, modified=time.time() + 60) == {"etcd.yaml": ["+ - --snapshot-count=10000"]}


def test_an_empty_resolv_conf_is_an_edit(node):
    node.install()
    node.edit("config.yaml", KIND, f'{KIND}resolvConf: ""\n')
    assert "- resolvConf:" in edits(node)["config.yaml"]


def test_what_joined_nodes_and_older_versions_of_kubeadm_have_is_no_edit(node):
    node.install()
    node.edit("etcd.yaml", "--initial-cluster=", "--initial-cluster-state=existing\n    - --initial-cluster=cp0=x,")
    node.edit("etcd.yaml", "--feature-gates=InitialCorruptCheck=true", "--experimental-initial-corrupt-check=true")
    node.edit("etcd.yaml", "--watch-progress", "--experimental-watch-progress")
    node.edit("etcd.yaml", "port: probe-port", "port: 2381")
    node.edit("etcd.yaml", "/etcd:3.", "/etcd:2.")
    node.edit(
        "kube-controller-manager.yaml", "  volumes:\n", "  volumes:\n  - {name: flexvolume-dir, hostPath: {path: /x}}\n"
    )
    node.edit("config.yaml", "imageMaximumGCAge: 0s\n", "")
    node.edit("config.yaml", "unix:///run/crio/crio.sock", '""')
    node.file("instance-config.yaml").unlink()
    assert edits(node) == {}


def test_the_instance_configuration_survives(node):
    node.install()
    node.edit("config.yaml", KIND, f"{KIND}maxPods: 250\n")
    node.edit("instance-config.yaml", "\n", "\nmaxPods: 250\n")
    assert edits(node) == {}
    node.edit("config.yaml", "/run/crio/crio.sock", "/run/other.sock")
    assert "- containerRuntimeEndpoint: unix:///run/other.sock" in edits(node)["config.yaml"]


def test_patches_are_edits_only_if_the_upgrade_is_not_given_them(node):
    patches, config = node.root / "patches", node.root / "upgrade.yaml"
    for target in ("etcd", "kube-scheduler"):
        (patches / f"{target}.yaml").write_text("metadata: {labels: {patched: kept}}")
    (patches / "kubeletconfiguration.yaml").write_text("maxPods: 250")
    config.write_text(json.dumps({"kind": "UpgradeConfiguration", "node": {"patches": {"directory": str(patches)}}}))
    node.install()
    assert edits(node, f"--patches={patches}") == {}, "they are not applied yet"
    node.install(patches={"directory": str(patches)})
    assert edits(node).keys() == {"etcd.yaml", "kube-scheduler.yaml", "config.yaml"}
    assert edits(node, "--patches", str(patches)) == edits(node, f"--config={config}") == {}
    assert "missing" in read_node_drift(node, node.config(), [f"--patches={patches}/missing"]).difference.error


def test_proxy_variables_are_lost_only_if_the_node_no_longer_sets_them(node):
    node.environment = {"HTTPS_PROXY": "http://user:hunter2@127.0.0.1:1"}
    node.install()
    assert edits(node) == {}
    node.environment = {}
    assert edits(node)["kube-apiserver.yaml"] == ["- env[HTTPS_PROXY].value: (hidden)"]


def test_an_external_etcd_has_no_manifest_to_compare(node):
    files = {name: f"{node.root}/pki/etcd/{name}" for name in ("caFile", "certFile", "keyFile")}
    node.cluster = {"etcd": {"external": {"endpoints": ["https://192.0.2.21:2379"], **files}}}
    node.install()
    assert edits(node) == {}
    assert read_node_drift(node, node.config(), []).moved_data is None


def test_a_host_path_that_is_not_kubeadms_data_directory_is_found(node):
    node.install()
    usual, moved, link = (node.root / name for name in ("etcd", "moved", "link"))
    moved.mkdir()
    link.symlink_to(usual)
    node.edit("etcd.yaml", f" path: {usual}\n", f" path: {link}/\n")
    assert read_node_drift(node, node.config(), []).moved_data is None
    node.edit("etcd.yaml", f" path: {link}/\n", f" path: {moved}\n")
    assert read_node_drift(node, node.config(), []).moved_data == (str(moved), str(usual))
    assert read_node_drift(node, node.config(), ["--etcd-upgrade=false"]).moved_data is None
    patch = {"spec": {"volumes": [{"name": "etcd-data", "hostPath": {"path": str(moved)}}]}}
    (node.root / "patches/etcd.json").write_text(json.dumps(patch))
    assert read_node_drift(node, node.config(), [f"--patches={node.root}/patches"]).moved_data is None

"""Paths are resolved through a manifest's volumes, and duplicates are found as the kubelet finds them."""

import json
from pathlib import Path

import pytest

from cpkit.layout.paths import PKI
from cpkit.snapshot import manifests
from cpkit.snapshot.agent import restore
from cpkit.snapshot.agent.pki import etcd_files
from cpkit.snapshot.manifests import EtcdStorage, etcd_storage, read_manifests
from cpkit.ssh import connect


def pod(*flags, mounts=(), name="etcd", namespace="kube-system", env=()):
    """A manifest; each mount is a mount path, a host path, and more fields."""
    container = {
        "name": name,
        "command": [name, *flags],
        "env": [{"name": variable, "value": value} for variable, value in env],
        "volumeMounts": [{"name": path, "mountPath": path, **dict(more)} for path, _, *more in mounts],
    }
    volumes = [
        {"name": path, **({"hostPath": {"path": host}} if host else {"emptyDir": {}})} for path, host, *_ in mounts
    ]
    spec = {"containers": [{"name": "sidecar"}, container], "volumes": volumes}
    return json.dumps({"kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec}, indent="\t")


DATA, MOVED = "--data-dir=/var/lib/etcd", ("/var/lib/etcd", "/srv/moved")
STORAGE = {
    "moved": (pod(DATA, mounts=[MOVED]), "/srv/moved", ""),
    "slashes": (pod("--data-dir", "/var/lib//etcd/", mounts=[("/var/lib/etcd/", "/srv/moved/")]), "/srv/moved", ""),
    "parent": (pod(DATA, mounts=[("/var", "/mnt"), ("/var/lib", "/srv"), ("/var/lib/et", "/no")]), "/srv/etcd", ""),
    "subPath": (pod(DATA, mounts=[(*MOVED, ("subPath", "a/b"))]), "/srv/moved/a/b", ""),
    "subPathExpr": (pod(DATA, mounts=[(*MOVED, ("subPathExpr", "$(N)"))], env=[("N", "cp1")]), "/srv/moved/cp1", ""),
    "environment": (pod(mounts=[MOVED], env=[("ETCD_DATA_DIR", "/var/lib/etcd")]), "/srv/moved", ""),
    "last flag": (pod("--data-dir=/old", DATA, mounts=[MOVED, ("/old", "/old")]), "/srv/moved", ""),
    "wal flag": (pod(DATA, "--wal-dir=/wal/log", mounts=[MOVED, ("/wal", "/fast")]), "/srv/moved", "/fast/log"),
    "wal volume": (pod(DATA, mounts=[MOVED, ("/var/lib/etcd/member/wal", "/fast")]), "/srv/moved", "/fast"),
    "usual wal": (pod(DATA, "--wal-dir=/var/lib/etcd/member/wal", mounts=[MOVED]), "/srv/moved", ""),
}
UNKNOWN = {
    "no volume": pod(DATA),
    "emptyDir": pod(DATA, mounts=[("/var/lib", "/srv"), ("/var/lib/etcd", "")]),
    "nested volume": pod(DATA, mounts=[MOVED, ("/var/lib/etcd/member", "/other")]),
    "config file": pod(DATA, "--config-file=/etc/etcd.yaml", mounts=[MOVED]),
    "unknown variable": pod(DATA, mounts=[(*MOVED, ("subPathExpr", "$(NODE)"))]),
    "not YAML": "spec: [",
    "not a Pod": "spec: {containers: 3}",
}


@pytest.mark.parametrize("case", STORAGE)
def test_etcds_directories_are_resolved_through_its_volumes(case):
    manifest, data_dir, wal_dir = STORAGE[case]
    assert etcd_storage(manifest) == EtcdStorage(data_dir, wal_dir)


@pytest.mark.parametrize("case", UNKNOWN)
def test_a_directory_that_cannot_be_resolved_is_not_guessed(case):
    storage = etcd_storage(UNKNOWN[case])
    assert (storage.data_dir, bool(storage.problem)) == ("", True)


def test_certificates_are_resolved_through_volumes():
    flags = ("--etcd-certfile=/certs/client.pem", f"--client-ca-file={PKI}/ca.crt")
    server = pod(*flags, name="kube-apiserver", mounts=[("/certs", "/srv/certs"), (PKI, "/srv/pki")])
    host_paths = manifests.Manifests({f"{manifests.MANIFESTS}/kube-apiserver.yaml": server}).host_paths
    assert etcd_files(server, host_paths) == {
        f"{PKI}/apiserver-etcd-client.crt": "/srv/certs/client.pem",
        f"{PKI}/ca.crt": "/srv/pki/ca.crt",
    }


def test_duplicates_are_the_files_that_the_kubelet_would_run(server, tmp_path, monkeypatch):
    directory, held, etcd = tmp_path / "manifests", tmp_path / "held", pod(DATA, mounts=[MOVED])
    monkeypatch.setattr(manifests, "MANIFESTS", str(directory))
    monkeypatch.setattr(manifests, "HELD_MANIFESTS", str(held))
    duplicates = {
        "etcd.yaml.backup": etcd,
        "old copy\n~": "# saved\n---\nkind: Pod\nmetadata:\n  namespace: 'kube-system'\n  name: \"etcd\"\n---\n[",
        "renamed.json": etcd.replace('"etcd",\n\t\t"namespace"', '"etcd-old",\n\t\t"namespace"'),
        "kube-apiserver.yml": pod(name="kube-apiserver"),
    }
    harmless = {
        ".etcd.yaml.swp": etcd,
        "saved/etcd.yaml": etcd,
        "../held/etcd.yaml": etcd,
        "../outside.yaml": etcd,
        "kube-scheduler.yaml": pod(name="kube-scheduler"),
        "events.yaml": pod(DATA, mounts=[("/var/lib/etcd", "/srv/events")], name="etcd-events"),
        "tenant.yaml": pod(namespace="tenant"),
        "snapshot.db": "\0\1" * (1 << 20),
        "README": "etcd: [",
    }
    assert "etcd-old" in duplicates["renamed.json"]
    for name, text in (duplicates | harmless).items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (directory / "link").symlink_to("../outside.yaml")
    (directory / "dangling").symlink_to("nowhere")
    with connect(server.node()) as connection:
        read = read_manifests(connection, timeout=30)
    assert {Path(path).name for path in read.duplicates} == {*duplicates, "link"}
    assert read.etcd.data_dir == "/srv/moved", "also while a restore holds the manifest"


def test_a_running_etcd_with_a_database_elsewhere_is_noticed(member, tmp_path, monkeypatch):
    monkeypatch.setattr(restore, "control_plane_pids", lambda: {"etcd": member.process.pid})
    database = Path(restore.other_database(tmp_path))
    assert database.is_file()
    (tmp_path / "link").symlink_to(database.parents[2])
    assert restore.other_database(tmp_path / "link") == ""

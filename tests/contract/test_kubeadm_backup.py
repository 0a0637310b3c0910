"""What a backup of a kubeadm cluster takes from a node."""

import subprocess
from pathlib import Path

import pytest

from cpkit.backup.contents import api_server_flags
from cpkit.backup.files import archive_name, without_secrets
from cpkit.backup.kubeadm import FIND, SETTINGS, encryption_file
from cpkit.errors import CpkitError
from tests.unit.cases import cases

MANIFEST = """\
spec:
  containers:
  - name: proxy
    command: [proxy]
  - name: kube-apiserver
    command:
    - kube-apiserver
    - --secure-port=6443
    {flags}
    volumeMounts:
    - {{mountPath: /etc/kubernetes/pki, name: pki}}
    - {{mountPath: /keys, name: keys}}
    - {{mountPath: /keys/one.yaml, name: one}}
    - {{mountPath: /run/memory, name: memory}}
  volumes:
  - {{name: pki, hostPath: {{path: /etc/kubernetes/pki}}}}
  - {{name: keys, hostPath: {{path: /srv/keys}}}}
  - {{name: one, hostPath: {{path: /srv/one/file.yaml}}}}
  - {{name: memory, emptyDir: {{}}}}
"""


@cases(
    "flags",
    [
        "- '--service-account-issuer=https://a'",
        '- "--service-account-issuer=https://a"  # ours',
        "# - --service-account-issuer=https://old\n    - --service-account-issuer=https://a",
        "- --profiling\n    - --service-account-issuer\n    - https://a",
        "args: [--service-account-issuer=https://a, --service-account-issuer=https://old]",
    ],
)
def test_a_manifest_that_was_edited_by_hand_has_the_flags_that_its_server_gets(flags: str) -> None:
    files = {archive_name("/etc/kubernetes/manifests/kube-apiserver.yaml"): MANIFEST.format(flags=flags).encode()}
    assert api_server_flags(files) == {"secure-port": "6443", "service-account-issuer": "https://a"}


@cases(
    ("flags", "path"),
    [
        ("", ""),
        ("- --encryption-provider-config=/keys/a/b.yaml", "/srv/keys/a/b.yaml"),
        ("- --encryption-provider-config\n    - /etc/kubernetes/pki/b.yaml", "/etc/kubernetes/pki/b.yaml"),
        ("- --encryption-provider-config=/keys/one.yaml", "/srv/one/file.yaml"),
    ],
)
def test_encryption_keys_are_found_where_the_machine_has_them(flags: str, path: str) -> None:
    assert encryption_file(MANIFEST.format(flags=flags)) == path


@pytest.mark.parametrize("path", ["/elsewhere/keys.yaml", "/run/memory/keys.yaml"])
def test_keys_that_are_not_on_the_machine_end_the_backup(path: str) -> None:
    with pytest.raises(CpkitError, match=path):
        encryption_file(MANIFEST.format(flags=f"- --encryption-provider-config={path}"))


def test_settings_are_listed_without_what_is_large_or_of_earlier_upgrades(tmp_path: Path) -> None:
    wanted = [
        "etc/kubernetes/admin.conf",
        "etc/kubernetes/manifests/etcd.yaml",
        "etc/kubernetes/ssl/ca.key",
        "var/lib/kubelet/config.yaml",
        "var/lib/kubelet/kubeadm-flags.env",
    ]
    others = ["etc/kubernetes/tmp/old/db", "var/lib/kubelet/cpu_manager_state", "var/lib/kubelet/pods/x/secret.yaml"]
    for name in (*wanted, *others):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("-")
    (tmp_path / "etc/kubernetes/snapshot.db").write_bytes(bytes(2 << 20))
    (tmp_path / "etc/kubernetes/pki").symlink_to("ssl")  # as kubespray does
    command = [f"{tmp_path}{word}" if word.startswith("/") else word for word in (*FIND, *SETTINGS)]
    completed = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split("\0")
    listed = {path.removeprefix(f"{tmp_path}/") for path in completed if path}
    assert listed == {*wanted, "etc/kubernetes/pki/ca.key"}


def test_kubeconfigs_and_keys_are_secret_wherever_they_are() -> None:
    files = {
        "/etc/kubernetes/manifests/etcd.yaml": b"- --key-file=/etc/kubernetes/pki/etcd/server.key",
        "/etc/kubernetes/scheduler.conf": b"    client-key-data: LS0tLS1CRUdJTi",
        "/etc/kubernetes/pki/old.pem": b"-----BEGIN RSA PRIVATE KEY-----",
        "/etc/kubernetes/keys/a.yaml": b"- {name: key1, secret: MDEy}",
    }
    clear, secret = without_secrets({archive_name(path): data for path, data in files.items()})
    assert [*clear] == ["node/etc/kubernetes/manifests/etcd.yaml"]
    assert secret == ("node/etc/kubernetes/scheduler.conf", "pki/old.pem", "node/etc/kubernetes/keys/a.yaml")

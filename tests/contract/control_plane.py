"""A real API server and etcd to take backups of."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cpkit.backup.files import archive_name
from cpkit.binaries.cache import Binary
from cpkit.binaries.fetch import cached
from cpkit.etcd.client import MemberClient
from cpkit.operations.drill import run_api_server, run_etcd, sandbox
from cpkit.pki.authorities import Authorities, new_authorities
from cpkit.versions import version_table
from tests.contract.etcd_members import etcd_binary, local_etcd, wait_for_quorum

UNIT = "ExecStart=kube-apiserver \\\n  --service-cluster-ip-range=10.112.0.0/16 \\\n  --secure-port=6443\n"


@dataclass(frozen=True)
class Cluster:
    """An API server and its etcd."""

    client: MemberClient
    authorities: Authorities
    kubectl_path: Path
    kubeconfig: Path

    @property
    def parts(self) -> dict[str, bytes]:
        """The files of a backup, without the snapshot."""
        files = {archive_name(path): text.encode() for path, text in self.authorities.files().items()}
        return files | {"units/kube-apiserver.service": UNIT.encode()}

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        command = [str(self.kubectl_path), "--kubeconfig", str(self.kubeconfig), *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout


def binaries() -> dict[str, Binary]:
    table = version_table()
    row = table.minors[table.default]
    binaries = cached(row.kubernetes, row.etcd)
    assert binaries is not None, "fetch them first: cpkit artifacts fetch"
    return binaries


@contextmanager
def cluster(folder: Path) -> Iterator[Cluster]:
    """Run an empty cluster."""
    authorities = new_authorities(key_type="ecdsa-p256", ca_days=1)
    files = {"encryption.yaml": authorities.encryption.encode(), "units/kube-apiserver.service": UNIT.encode()}
    row = version_table().minors[version_table().default]
    with sandbox(str(row.kubernetes), str(row.etcd), folder) as box:
        with local_etcd(etcd_binary(), folder) as local:  # for a snapshot of an empty etcd
            local.add_peer("empty")
            started = local.start("empty")
            wait_for_quorum(started)
            with started.client(timeout=30) as client:
                (box.path / "snapshot.db").write_bytes(b"".join(client.snapshot(timeout=30)))
        with run_etcd(box, box.path / "snapshot.db") as etcd, run_api_server(box, etcd, files):
            yield Cluster(etcd, authorities, Path(box.program("kubectl")), box.path / "kubeconfig")

"""A kubeadm cluster in a lab, and what its tests ask of it."""

import json
import re
from pathlib import Path
from typing import Any

from cpkit.binaries.fetch import ensure
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import API_PORT
from cpkit.lab.containers import path_on_node
from cpkit.operations.lab.kubeadm import make_kubeadm_cluster
from cpkit.operations.lab.kubeadm_files import KubeadmOptions
from cpkit.output.progress import TextView
from cpkit.versions import Version
from tests.e2e.lab import TIMEOUT, Lab, run_cpkit

KUBECTL = "kubectl --kubeconfig /etc/kubernetes/admin.conf"
STATE = (
    "pidof etcd kube-apiserver kube-controller-manager kube-scheduler kubelet; "
    "find /etc /opt /usr/local /var/lib -maxdepth 1; find /etc /opt /usr/local -printf '%p %T@\\n' | sha256sum"
)


def kubeadm_cluster(lab: Lab, *, port: int = API_PORT, **settings: Any) -> float:
    """Have kubeadm make a cluster with these settings of its ClusterConfiguration; return the seconds it took."""
    with TextView() as view:
        return make_kubeadm_cluster(lab.name, KubeadmOptions(port, settings), view)


def succeed(*words: str) -> str:
    done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode == Exit.OK, done.stdout + done.stderr
    print(done.stdout)  # noqa: T201 - a measurement
    return done.stdout


def drilled_backup(inventory: Path | str, folder: Path) -> Any:
    """Take a backup, and return what its drill has found."""
    identity, store = str(folder / "backup.key"), ("--store", str(folder / "store"))
    recipient = re.findall(r"age1\w+", succeed("backup", "key", identity))[0]
    succeed("backup", "etcd", "-i", str(inventory), *store, "--recipient", recipient)
    drilled = succeed("backup", "verify", "latest", *store, "--identity", identity, "--drill", "-o", "json")
    return json.loads(drilled)[0]["drill"]


def problems(inventory: Path | str) -> dict[tuple[str, str], str]:
    """What keeps the cluster from being healthy, by check and node."""
    found = json.loads(run_cpkit("health", "-i", str(inventory), "-o", "json").stdout)["findings"]
    bad = [each for each in found if each["level"] in {"fail", "unknown"}]
    return {(each["check"], each["node"]): f"{each['text']}\n{each['hint']}" for each in bad}


# Where Kubernetes' own repository would be.
REPOSITORY = """\
cd /root && mkdir -p repository
for name in kubeadm kubelet kubectl; do
  rm -rf package && mkdir -p package/DEBIAN package/usr/bin && cp {programs}/$name package/usr/bin
  control=package/DEBIAN/control
  printf "Package: $name\\nVersion: {version}-1.1\\nArchitecture: $(dpkg --print-architecture)\\n" >$control
  printf "Maintainer: nobody\\nDescription: $name\\n" >>$control
  dpkg-deb --build -Znone package repository/$name-{version}.deb
done
cd repository && for file in *.deb; do
  dpkg-deb --field $file
  printf "Filename: ./$file\\nSize: $(stat --format=%s $file)\\nSHA256: $(sha256sum $file | cut -d" " -f1)\\n\\n"
done >Packages
echo "deb [trusted=yes] file:/root/repository ./" >/etc/apt/sources.list.d/kubernetes.list
"""


def offer_packages(lab: Lab, node: str, version: Version) -> None:
    """Give a machine a repository with packages of Kubernetes' programs."""
    kubeadm = ensure(version, load_inventory(lab.inventory).spec.etcd)["kubeadm"].path
    lab.on(node, REPOSITORY.format(programs=path_on_node(kubeadm.parent), version=version))

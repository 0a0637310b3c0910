"""Create a kubeadm cluster in a lab, adopt it and inspect it."""

import json
from pathlib import Path
from typing import Any

from cpkit.binaries.fetch import ensure
from cpkit.inventory.load import load_inventory
from cpkit.inventory.validators import API_PORT
from cpkit.lab.containers import path_on_node
from cpkit.operations.lab.kubeadm import adopt_options, make_kubeadm_cluster
from cpkit.operations.lab.kubeadm_files import KubeadmOptions
from cpkit.output.progress import TextView
from cpkit.versions import Version
from tests.e2e.cluster import HEALTH_POLL, wait_until
from tests.e2e.lab import Lab, cpkit, cpkit_json, run_cpkit

KUBECTL = "kubectl --kubeconfig /etc/kubernetes/admin.conf"
STATE = (
    "pidof etcd kube-apiserver kube-controller-manager kube-scheduler kubelet; "
    "find /etc /opt /usr/local /var/lib -maxdepth 1; find /etc /opt /usr/local -printf '%p %T@\\n' | sha256sum"
)


def kubeadm_cluster(lab: Lab, *, port: int = API_PORT, **settings: Any) -> float:
    """Create a kubeadm cluster with these ClusterConfiguration settings, and return how many seconds that took."""
    with TextView() as view:
        return make_kubeadm_cluster(lab.name, KubeadmOptions(port, settings), view)


def adopt(lab: Lab, directory: Path) -> Lab:
    """Adopt a lab's cluster, and return the lab with that inventory."""
    adopted = Lab(lab.name, directory / lab.name)
    cpkit("adopt", str(adopted.inventory), *adopt_options(lab.name))
    return adopted


def succeed(*words: str) -> str:
    return cpkit(*words).stdout


def drilled_backup(inventory: Path | str, directory: Path) -> Any:
    """Take a backup, restore it in a drill, and return the drill's result."""
    identity, store = str(directory / "backup.key"), ("--store", str(directory / "store"))
    recipient = succeed("backup", "key", identity).strip()
    cpkit("backup", "etcd", "-i", str(inventory), *store, "--recipient", recipient)
    return cpkit_json("backup", "verify", "latest", *store, "--identity", identity, "--drill")[0]["drill"]


def problems(inventory: Path | str) -> dict[tuple[str, str], str]:
    """Return the text and hint of each failed or unknown health check, by check and node."""
    findings = json.loads(run_cpkit("health", "-i", str(inventory), "-o", "json").stdout)["findings"]
    return {
        (finding["check"], finding["node"]): f"{finding['text']}\n{finding['hint']}"
        for finding in findings
        if finding["level"] in {"fail", "unknown"}
    }


def wait_until_healthy(inventory: Path | str, within: float) -> None:
    wait_until(lambda: not problems(inventory), within, lambda: str(problems(inventory)), HEALTH_POLL)


# Stands in for the Kubernetes apt repository.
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
    """Give a machine an apt repository with the packages of a Kubernetes version."""
    kubeadm = ensure(version, load_inventory(lab.inventory).spec.etcd)["kubeadm"].path
    lab.on(node, REPOSITORY.format(programs=path_on_node(kubeadm.parent), version=version))

"""Look up what cpkit knows and roles need."""

from __future__ import annotations

DOCUMENTATION = r"""
name: cpkit
short_description: Versions, addresses, paths and the owner of the cluster's lock
options:
  _terms:
    description:
      - C(etcd_version) is the version that O(etcd) selects for O(kubernetes).
      - C(flannel_version), C(coredns_version), C(metrics_server_version) and C(pause_version) are of what nodes run
        beside Kubernetes.
      - C(runtime_versions) are those of containerd, runc and cni that go with O(kubernetes).
      - C(image_files) are the names of the archives of O(images).
      - C(address) is the address in O(network) with this O(number).
      - C(lock_owner) is the owner of a lock that is taken from here.
      - C(pki_paths) are the files that tell which certificates a node of this O(layout) lacks, C(request_paths) those
        and its requests.
      - C(secret_files) are files that cpkit passes by O(descriptor), as entries for C(cpkit_files).
      - C(bindings) are the words of C(kubectl create clusterrolebinding) for each role that a new cluster needs.
      - C(super_admin) is a new kubeconfig in C(system:masters), signed by O(authorities); the task must set C(no_log).
    required: true
  kubernetes:
    description: A Kubernetes version.
    type: str
  etcd:
    description: The variable C(cluster_etcd_version).
    type: str
  images:
    description: Names of images.
    type: list
  layout:
    description: How the control plane runs, as the variable C(cluster_layout).
    type: str
    default: cpkit
    vars: [{name: cluster_layout}]
  network:
    description: A network, as 10.96.0.0/12.
    type: str
  number:
    description: The number of an address in its network.
    type: int
    default: 1
  descriptor:
    description: An inherited file descriptor.
    type: int
  authorities:
    description: The cluster's CAs and their keys, by path.
    type: dict
  node:
    description: The variable C(cluster__certificate_node).
    type: dict
"""

from ipaddress import ip_network
from typing import Any

from ansible.errors import AnsibleError
from ansible.plugins.lookup import LookupBase

from cpkit.errors import CpkitError
from cpkit.layout.catalog import find_layout
from cpkit.pki.authorities import Authorities
from cpkit.pki.csr import request_paths
from cpkit.pki.kubeadm import kubeadm_paths
from cpkit.pki.leaves import (
    ADMINS_BINDING,
    KUBELET_CLIENT_BINDING,
    NodeIdentity,
    held_paths,
    mode_of,
    super_admin,
)
from cpkit.processes import read_secrets
from cpkit.runs.cluster_lock import lock_owner
from cpkit.versions import Version, version_table


class LookupModule(LookupBase):
    def run(self, terms: list[str], variables: dict[str, Any] | None = None, **options: Any) -> list[Any]:
        self.set_options(var_options=variables, direct=options)
        try:
            return [getattr(self, f"_{term}")() for term in terms]
        except CpkitError as error:
            raise AnsibleError(f"{error}. {error.hint}") from error
        except (ValueError, IndexError) as error:
            raise AnsibleError(str(error)) from error

    def _etcd_version(self) -> str:
        kubernetes = Version.parse(self.get_option("kubernetes"))
        return str(version_table().etcd(kubernetes, self.get_option("etcd") or ""))

    def _runtime_versions(self) -> dict[str, str]:
        from cpkit.binaries.fetch import runtime_targets  # slow, and every task would repeat the import

        targets = runtime_targets(Version.parse(self.get_option("kubernetes")))
        return {target.product.name: str(target.version) for target in targets}

    def _image_files(self) -> list[str]:
        from cpkit.binaries.fetch import image_targets

        return [name for target in image_targets(self.get_option("images")) for name in target.product.binaries]

    def _flannel_version(self) -> str:
        return str(version_table().flannel)

    def _coredns_version(self) -> str:
        return str(version_table().coredns)

    def _metrics_server_version(self) -> str:
        return str(version_table().metrics_server)

    def _pause_version(self) -> str:
        return str(version_table().pause)

    def _address(self) -> str:
        return str(ip_network(self.get_option("network"))[self.get_option("number")])

    def _lock_owner(self) -> str:
        return lock_owner()

    def _pki_paths(self) -> list[str]:
        return [*(held_paths() if find_layout(self.get_option("layout")).managed else kubeadm_paths())]

    def _request_paths(self) -> list[str]:
        return [*held_paths(), *request_paths()]

    def _secret_files(self) -> list[dict[str, Any]]:
        files = read_secrets(self.get_option("descriptor"))
        return [{"path": path, "content": text, "mode": mode_of(path), "secret": True} for path, text in files.items()]

    def _bindings(self) -> list[list[str]]:
        return [[*ADMINS_BINDING], [*KUBELET_CLIENT_BINDING]]

    def _super_admin(self) -> str:
        authorities = Authorities.from_files(self.get_option("authorities"))
        return super_admin(NodeIdentity(**self.get_option("node")), authorities)

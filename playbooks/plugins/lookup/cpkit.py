"""Look up values that cpkit computes for the roles."""

from __future__ import annotations

DOCUMENTATION = r"""
name: cpkit
short_description: Look up versions, addresses, paths, and the owner of the cluster lock
options:
  _terms:
    description:
      - C(etcd_version) is the version that O(etcd) selects for O(kubernetes).
      - C(flannel_version), C(coredns_version), C(metrics_server_version), and C(pause_version) are add-on versions.
      - C(runtime_versions) are the versions of containerd, runc, and the CNI plugins for O(kubernetes).
      - C(image_files) are the archive file names for O(images).
      - C(address) is the address with this O(number) in O(network).
      - C(lock_owner) is the name under which this machine acquires the cluster lock.
      - C(pki_paths) are a node's PKI files in this O(layout). C(request_paths) also includes its signing requests.
      - C(secret_files) are the files that cpkit passes through O(descriptor), as entries for C(cpkit_files).
      - C(bindings) are the arguments of C(kubectl create clusterrolebinding) for each binding that a new cluster needs.
      - C(super_admin) is a new C(system:masters) kubeconfig, signed by O(authorities). The task must set C(no_log).
    required: true
  kubernetes:
    description: A Kubernetes version.
    type: str
  etcd:
    description: The variable C(cluster_etcd_version).
    type: str
  images:
    description: Image names.
    type: list
  layout:
    description: The variable C(cluster_layout).
    type: str
    default: cpkit
    vars: [{name: cluster_layout}]
  network:
    description: A CIDR, for example 10.96.0.0/12.
    type: str
  number:
    description: The index of an address in its network.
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

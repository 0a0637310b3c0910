"""Send the binaries that a node lacks from the controller's verified cache, and install them."""

from __future__ import annotations

import shlex
from typing import Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase

from cpkit.binaries.cache import ARCHITECTURES, OWN_IMAGES, Binary, Cache, host_arch
from cpkit.binaries.fetch import CONTROL_PLANE_ONLY, Extras, Registries, by_name, fetch, node_targets
from cpkit.errors import CpkitError
from cpkit.paths import cache_dir
from cpkit.versions import Version

# Released together with the kubelet, and never run on a worker.
NOT_FOR_WORKERS = {"kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubeadm"}
PART_SIZE = 16 << 20  # bytes that each of Ansible's 20 forks holds in memory


def find_binaries(arguments: dict[str, Any], arch: str, variables: dict[str, Any]) -> dict[str, Binary]:
    """Look up what a node needs. Only here is it known that a node has another architecture, so that is fetched."""
    kubernetes, etcd = Version.parse(arguments["kubernetes"]), Version.parse(arguments["etcd"])
    extras = Extras(
        bool(arguments.get("runtime")),
        bool(arguments.get("metrics")),
        arguments.get("images", ()),
        arguments.get("network", Extras.network),
    )
    unneeded = CONTROL_PLANE_ONLY if "worker" in variables.get("group_names", ()) else set()
    targets = [target for target in node_targets(kubernetes, etcd, extras, arch) if target.product not in unneeded]
    if only := arguments.get("only"):
        targets = [target for target in targets if {*only} & {*target.product.binaries}]
    if arch != host_arch():
        registries = Registries(variables["containerd_registry_cas"], variables["containerd_registry_logins"])
        return by_name(fetch(target, source=variables["artifacts_source"], registries=registries) for target in targets)
    entries = {target: Cache.default().lookup(target) for target in targets}
    if lacking := [str(target) for target, entry in entries.items() if entry is None]:
        hint = "Fetch them first: cpkit artifacts fetch -i INVENTORY"
        raise CpkitError(f"the cache lacks {', '.join(lacking)}", hint=hint)
    return by_name(filter(None, entries.values()))


class ActionModule(ActionBase):
    """Sends each content once, whatever the number of its names."""

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments = self._task.args
        variables = task_vars or {}
        arch = ARCHITECTURES.get(variables.get("host_facts", {}).get("machine"), host_arch())
        try:
            binaries = find_binaries(arguments, arch, variables)
        except CpkitError as error:
            raise AnsibleActionFail(f"{error}. {error.hint}") from error
        is_worker = "worker" in variables.get("group_names", ())
        only = arguments.get("only") or binaries.keys() - (NOT_FOR_WORKERS if is_worker else set())
        wanted = {
            "arch": arch,
            "select": arguments.get("select"),
            "binaries": [
                {
                    "component": binary.component,
                    "version": "" if binary.component == OWN_IMAGES else str(binary.version),
                    "name": binary.name,
                    "sha256": binary.sha256,
                    "size": binary.size,
                    "cached": str(binary.path.relative_to(cache_dir() / "artifacts")),
                }
                for binary in binaries.values()
                if binary.name in only
            ],
        }
        result: dict[str, Any] = self._execute_module("cpkit_binaries", wanted, task_vars=task_vars)
        if missing := result.get("missing"):
            by_checksum = {binary.sha256: binary for binary in binaries.values()}
            for sha256, path in missing.items():
                self._send(by_checksum[sha256], path)
            result = self._execute_module("cpkit_binaries", wanted, task_vars=task_vars)
        if result.get("missing"):
            raise AnsibleActionFail("the transfer of the binaries was cut short; check the connection to this host")
        return result

    def _send(self, binary: Binary, path: str) -> None:
        """Write a binary to the staging directory as root, so that it never passes through the login user's home."""
        with binary.path.open("rb") as file:
            while part := file.read(PART_SIZE):  # the module has deleted what an earlier transfer left there
                done = self._low_level_execute_command(f"cat >> {shlex.quote(path)}", in_data=part)
                if done["rc"]:
                    raise AnsibleActionFail(f"cannot write {binary.name} to {path}: {done['stderr'].strip()}")

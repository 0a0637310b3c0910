"""Send a node's missing binaries from the controller's verified cache, and install them."""

import shlex
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase

from cpkit.binaries.cache import ARCHITECTURES, OWN_IMAGES, Binary, Cache, host_arch
from cpkit.binaries.fetch import CONTROL_PLANE_ONLY, Extras, Registries, by_name, fetch, node_targets
from cpkit.errors import CpkitError
from cpkit.host_state import is_in_place
from cpkit.paths import cache_dir
from cpkit.versions import Version

ROOT = PurePosixPath("/opt/cpkit")
NOT_FOR_WORKERS = {"kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubeadm"}
NOT_FOR_WORKERS |= {name for product in CONTROL_PLANE_ONLY for name in product.binaries}
PART_SIZE = 16 << 20  # bytes that each of Ansible's 20 forks holds in memory


def find_binaries(arguments: dict[str, Any], arch: str, variables: dict[str, Any]) -> list[Binary]:
    """Look up the binaries that a node needs. Those for another architecture than the controller's are fetched now."""
    kubernetes, etcd = Version.parse(arguments["kubernetes"]), Version.parse(arguments["etcd"])
    extras = Extras(
        bool(arguments.get("runtime")),
        bool(arguments.get("metrics")),
        arguments.get("images", ()),
        arguments.get("network", Extras.network),
    )
    targets = node_targets(kubernetes, etcd, extras, arch)
    unneeded = NOT_FOR_WORKERS if "worker" in variables.get("group_names", ()) else set()
    names = {*arguments.get("only", ())} or {name for target in targets for name in target.product.binaries} - unneeded
    targets = tuple(target for target in targets if names & {*target.product.binaries})
    if arch != host_arch():
        registries = Registries(variables["containerd_registry_cas"], variables["containerd_registry_logins"])
        entries = [fetch(target, source=variables["artifacts_source"], registries=registries) for target in targets]
    else:
        cached = {target: Cache.default().lookup(target) for target in targets}
        if missing := [str(target) for target, entry in cached.items() if entry is None]:
            hint = "Fetch them first: cpkit artifacts fetch -i INVENTORY"
            raise CpkitError(f"the cache lacks {', '.join(missing)}", hint=hint)
        entries = [*filter(None, cached.values())]
    return [binary for binary in by_name(entries).values() if binary.name in names]


def _installed_paths(binaries: list[dict[str, Any]], select: list[str] | None) -> Iterator[dict[str, Any]]:
    """Yield what the module leaves on a node, as entries for `is_in_place`."""
    yield {"path": f"{ROOT}/.incoming", "absent": True}
    for binary in binaries:
        directory = ROOT / binary["component"] / binary["version"]
        yield {"path": str(directory / binary["name"]), "sha256": binary["sha256"], "mode": "0755"}
        yield from ({"path": str(path), "mode": "0755"} for path in (ROOT, ROOT / binary["component"], directory))
        if select is None or binary["component"] in select:
            yield {"path": str(ROOT / binary["component"] / "current"), "link": binary["version"]}


class ActionModule(ActionBase):
    """Sends binaries with the same content only once."""

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments = self._task.args
        variables = task_vars or {}
        arch = ARCHITECTURES.get(variables.get("host_facts", {}).get("machine"), host_arch())
        try:
            binaries = find_binaries(arguments, arch, variables)
        except CpkitError as error:
            raise AnsibleActionFail(f"{error}. {error.hint}") from error
        wanted: dict[str, Any] = {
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
                for binary in binaries
            ],
        }
        if is_in_place(variables, _installed_paths(wanted["binaries"], wanted["select"])):
            return {"changed": False, "paths": []}
        result: dict[str, Any] = self._execute_module("cpkit_binaries", wanted, task_vars=task_vars)
        if missing := result.get("missing"):
            by_checksum = {binary.sha256: binary for binary in binaries}
            for sha256, path in missing.items():
                self._send(by_checksum[sha256], path)
            result = self._execute_module("cpkit_binaries", wanted, task_vars=task_vars)
        if result.get("missing"):
            raise AnsibleActionFail("the binaries were not transferred completely; check the connection to this host")
        return result

    def _send(self, binary: Binary, path: str) -> None:
        """Write a binary to the staging directory as root, so that it never passes through the login user's home."""
        with binary.path.open("rb") as file:
            while part := file.read(PART_SIZE):  # the module has deleted any earlier partial transfer
                done = self._low_level_execute_command(f"cat >> {shlex.quote(path)}", in_data=part)
                if done["rc"]:
                    raise AnsibleActionFail(f"cannot write {binary.name} to {path}: {done['stderr'].strip()}")

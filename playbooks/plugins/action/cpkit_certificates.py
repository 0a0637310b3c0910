"""Issue the certificates that a node needs in the controller's memory, and install them with cpkit_files."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

from ansible.plugins.action import ActionBase

from cpkit.host_state import is_in_place
from cpkit.pki.authorities import Authorities
from cpkit.pki.csr import REQUESTS, request_files, signed_files
from cpkit.pki.kubeadm import KUBELET, renewed_files
from cpkit.pki.leaves import (
    KUBELET_CLIENT_BINDING,
    NodeFile,
    NodeIdentity,
    Renewal,
    has_expired,
    leaf_files,
    node_files,
    rotation_files,
    uses_kubelets_as_administrator,
)
from cpkit.processes import read_secrets

# API clients take minutes to reload their certificates, and the API server rejects an expired one in the meantime.
CLIENTS = {
    "controller-manager": ("kube-controller-manager",),
    "scheduler": ("kube-scheduler",),
    "kubelet": ("kubelet",),
    KUBELET: ("kubelet",),
}


class ActionModule(ActionBase):
    """Installs files, depending on the arguments. The task must set `no_log`.

    - `request`: keys and signing requests for the named certificates.
    - `signed`: certificates that an external CA has signed.
    - `descriptor`: the CAs that are read from this file descriptor, and certificates that they issue.
    - `renew`: the selected certificates, signed by the CAs in `authorities`.
    - Otherwise: the CAs in `authorities`, and each certificate that is missing or does not match the inventory.
    """

    TRANSFERS_FILES = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments = self._task.args
        node = NodeIdentity(**arguments["node"] | {"extra_sans": tuple(arguments["node"]["extra_sans"])})
        own = node.managed and "request" not in arguments
        if own and uses_kubelets_as_administrator(arguments["held"]):
            refusal = self._bind_api_servers(task_vars)
            if refusal and arguments.get("signed") is not None:
                return {"failed": True, "msg": f"cannot grant the API servers access to the kubelets: {refusal}"}
            node = replace(node, bound=not refusal)
        try:
            files = _files(node, arguments)
        except (KeyError, ValueError) as error:
            return {"failed": True, "msg": f"the certificates on the node are incomplete: {error}"}
        requests = [{"path": REQUESTS, "mode": "0700"}] if arguments.get("request") else []
        entries, directories = (
            [asdict(file) | {"secret": True} for file in files],
            arguments.get("directories", requests),
        )
        if is_in_place(task_vars or {}, [*directories, *entries]):
            return {"changed": False, "paths": [], "expired": []}
        result: dict[str, Any] = self._execute_module(
            module_name="cpkit_files",
            module_args={"files": entries, "directories": directories, "keep": arguments.get("keep", "")},
            task_vars=task_vars,
        )
        expired = [unit for name, units in CLIENTS.items() if has_expired(arguments["held"], name) for unit in units]
        return result | {"expired": expired if result.get("changed") else []}

    def _bind_api_servers(self, task_vars: dict[str, Any] | None) -> str:
        """Bind API servers to the role that their next certificate needs. Return the error, or an empty string.

        Until the binding exists, they keep the admin privileges of earlier releases, so they can still reach kubelets.
        """
        from cpkit.kube import KUBECTL  # slow to import, and needed only once per cluster

        if self._task.check_mode:
            return ""
        argv = [*KUBECTL, "--request-timeout=20s", "create", "clusterrolebinding", *KUBELET_CLIENT_BINDING]
        done = self._execute_module("ansible.legacy.command", {"argv": argv}, task_vars=task_vars)
        error = str(done.get("stderr") or done.get("msg", ""))
        return "" if done.get("rc") == 0 or "already exists" in error else error


def _files(node: NodeIdentity, arguments: dict[str, Any]) -> tuple[NodeFile, ...]:
    held = arguments["held"]
    if "request" in arguments:
        return request_files(node, held, arguments["request"])
    if arguments.get("signed") is not None:
        return signed_files(node, held, arguments["signed"])
    if "descriptor" in arguments:
        new = read_secrets(int(arguments["descriptor"]))
        return rotation_files(node, Authorities.from_files({**held, **new}), held, new)
    if "renew" not in arguments:
        return node_files(node, Authorities.from_files(arguments["authorities"]), held)
    renew = arguments["renew"]
    renewal = Renewal(renew["everything"], frozenset(renew["only"]), renew["days"] or None, renew["target"])
    if not node.managed:
        return renewed_files(node, arguments["authorities"], held, renewal)
    return leaf_files(node, Authorities.from_files(arguments["authorities"]), held, renewal)

"""Read the CAs that the nodes have, or create them for a new cluster, in the controller's memory."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from cpkit.errors import CpkitError
from cpkit.pki.authorities import adopt_authorities, new_authorities, refuse_lost_etcd_data


class ActionModule(ActionBase):
    """Returns the files that all control-plane nodes share. The task must set `no_log` and `run_once`."""

    TRANSFERS_FILES = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        nodes, joining = self._task.args["nodes"], self._task.args["joining"]
        if not nodes:
            return {"failed": True, "msg": "the CAs are on the control-plane nodes, so --limit must include one"}
        try:
            refuse_lost_etcd_data(
                {name: node["started"] for name, node in nodes.items() if name not in joining},
                established=any(node["established"] for node in nodes.values()),
            )
            authorities = adopt_authorities(
                {name: node["files"] for name, node in nodes.items()},
                # A joining or restored node belongs to an existing cluster, so it never gets new CAs.
                started=bool(joining) or any(node["started"] for node in nodes.values()),
            )
        except CpkitError as error:
            return {"failed": True, "msg": f"{error}. {error.hint}"}
        authorities = authorities or new_authorities(
            key_type=self._task.args["key_type"], ca_days=int(self._task.args["ca_days"])
        )
        return {"changed": False, "files": authorities.files()}

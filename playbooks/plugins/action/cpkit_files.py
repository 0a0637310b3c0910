"""Run the module of the same name with the inventory's cluster_timeout_scale, so that no role has to pass it."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase


class ActionModule(ActionBase):
    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        scale = (task_vars or {}).get("cluster_timeout_scale", 1)
        result: dict[str, Any] = self._execute_module(
            "cpkit_files", {**self._task.args, "timeout_scale": scale}, task_vars=task_vars
        )
        return result

"""Run the cpkit_files module, unless the facts show that nothing differs or the call is saved for a batch."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from cpkit.host_state import is_in_place


class ActionModule(ActionBase):
    """With `cluster__batch`, returns its arguments as `batched`, which a later task passes in `batch`."""

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        variables = task_vars or {}
        arguments = {**self._task.args, "timeout_scale": variables.get("cluster_timeout_scale", 1)}
        entries = [*arguments.get("directories", ()), *arguments.get("files", ())]
        if not arguments.get("absent") and not arguments.get("batch"):
            if is_in_place(variables, entries, arguments.get("unit", ""), arguments.get("ready_url", "")):
                return {"changed": False, "paths": [], "units": []}
            if variables.get("cluster__batch") and not self._task.check_mode:
                return {"changed": False, "batched": arguments}
        result: dict[str, Any] = self._execute_module("cpkit_files", arguments, task_vars=task_vars)
        return result

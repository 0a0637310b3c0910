"""Ask whether a node is safe to take down, or whether it is back."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from cpkit.errors import CpkitError
from cpkit.health.checks import exit_code
from cpkit.inventory.load import load_inventory
from cpkit.operations.gate import Question, ask_gate, format_gate_answer


class ActionModule(ActionBase):
    """Fails with what speaks against it; changes nothing, in check mode neither."""

    TRANSFERS_FILES = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Ask, and wait for the answer."""
        super().run(tmp, task_vars)
        given, variables = self._task.args, task_vars or {}
        question = Question(
            given["stage"],
            variables["inventory_hostname"],
            float(given["wait"]) * int(variables.get("cluster_timeout_scale", 1)),
            bool(given["allow_degraded"]),
            frozenset(given["ignore"]),
            bool(given["pods"]),
        )
        password = self._play_context.become_pass or ""
        try:
            cluster = load_inventory(variables["inventory_file"]).with_sudo_password(password)
            findings = ask_gate(cluster, question)
        except CpkitError as error:
            return {"changed": False, "failed": True, "msg": error.message}
        return {
            "changed": False,
            "failed": bool(exit_code(findings)),
            "msg": format_gate_answer(question, findings),
        }

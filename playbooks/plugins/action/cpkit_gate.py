"""Ask whether a node is safe to take down, or whether it is back."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from cpkit.errors import CpkitError
from cpkit.health.checks import exit_code
from cpkit.inventory.load import load_inventory
from cpkit.operations.gate import Question, ask_gate, format_gate_answer
from cpkit.waiting import timeouts_scaled


class ActionModule(ActionBase):
    """Fails with the findings that keep the gate closed. It changes nothing, and runs in check mode too."""

    TRANSFERS_FILES = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Wait for the gate to open."""
        super().run(tmp, task_vars)
        arguments, variables = self._task.args, task_vars or {}
        question = Question(
            arguments["stage"],
            variables["inventory_hostname"],
            float(arguments["wait"]),
            bool(arguments["allow_degraded"]),
            frozenset(arguments["ignore"]),
            bool(arguments["pods"]),
        )
        password = self._play_context.become_pass or ""
        try:
            cluster = load_inventory(variables["inventory_file"]).with_sudo_password(password)
            with timeouts_scaled(int(variables.get("cluster_timeout_scale", 1))):
                findings = ask_gate(cluster, question)
        except CpkitError as error:
            return {"changed": False, "failed": True, "msg": error.message}
        return {
            "changed": False,
            "failed": bool(exit_code(findings)),
            "msg": format_gate_answer(question, findings),
        }

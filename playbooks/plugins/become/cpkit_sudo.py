"""Become root with sudo or sudo-rs, which is the default in Ubuntu 25.10 and later."""

from __future__ import annotations

from ansible.plugins.become.sudo import DOCUMENTATION as DOCUMENTATION  # the options are the same
from ansible.plugins.become.sudo import BecomeModule as Sudo


class BecomeModule(Sudo):
    def check_password_prompt(self, b_output: bytes) -> bool:
        """Find Ansible's prompt, which sudo-rs wraps as `[sudo: PROMPT] Password:`."""
        return bool(self.prompt) and self.prompt.encode() in b_output

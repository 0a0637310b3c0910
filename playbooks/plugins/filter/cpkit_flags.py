"""Format command-line flags for systemd units."""

from __future__ import annotations

DOCUMENTATION = r"""
name: cpkit_flags
short_description: Format flags as the lines of a systemd unit's ExecStart
description: Values reach the binary unchanged, even if they contain spaces, quotes, C(%), or C($).
positional: _input
options:
  _input:
    description: The flags without dashes, and their values.
    type: dict
    required: true
"""

from typing import Any

from cpkit.systemd import quote, write_flags


class FilterModule:
    def filters(self) -> dict[str, Any]:
        return {"cpkit_flags": write_flags, "cpkit_systemd_quote": quote}

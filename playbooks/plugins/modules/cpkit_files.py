"""Ansible module: write a set of files at once, and have a unit run with them."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_files
short_description: Write files at once, and start or restart the systemd unit that uses them
description:
  - Every file is staged beside its target with its mode and owner, and synced. Then all are renamed, back to back.
  - With O(unit), the unit is enabled and started.
  - A running unit also counts as changed when it runs another program or other flags than its file names, or was not
    restarted after its files changed.
options:
  files:
    description:
      - Entries with C(path), C(content), C(mode), and optionally C(owner), C(group) and C(secret).
      - Or with C(path) and C(link), for a symbolic link.
      - Or with C(path) and C(absent), for a file that is removed.
      - An empty C(mode) leaves the file where it is, also behind a link, with its mode and owner.
    type: list
    elements: dict
    default: []
  directories:
    description: Entries with C(path), C(mode), and optionally C(owner) and C(group).
    type: list
    elements: dict
    default: []
  unit:
    description: The systemd unit that uses these files.
    type: str
    default: ""
  authentication:
    description:
      - The one of the files that kube-apiserver reads again by itself. If it alone changes, that is awaited.
      - It takes none with an issuer that does not answer, and is restarted then.
    type: str
    default: ""
  absent:
    description: Whether to stop and disable O(unit), and remove the files.
    type: bool
    default: false
  start:
    description: Whether to start and enable O(unit). Otherwise only the files are written.
    type: bool
    default: true
  on_change:
    description:
      - What to do with a running unit whose files would change.
      - With V(defer), the files are written and the unit is only marked as waiting for a restart.
    type: str
    choices: [refuse, restart, reload, defer]
    default: refuse
  ready_url:
    description: A URL on the node that answers 200 once the unit works.
    type: str
    default: ""
  ready_authority:
    description: The CA bundle that verifies the URL's certificate.
    type: str
    default: ""
  timeout:
    description: Seconds to wait for O(ready_url).
    type: int
    default: 60
  timeout_scale:
    description: Multiplies O(timeout), and how long a failing unit may take to start. Set by the action plugin.
    type: int
    default: 1
  keep:
    description:
      - A folder that keeps replaced files until C(cpkit_rollback) restores or removes them.
      - With O(unit), files that are new go again when the others are restored.
    type: str
    default: ""
author: cpkit
"""

RETURN = r"""
paths:
  description: The files and directories that differed.
  type: list
  returned: always
units:
  description:
    - The unit, if it differs, with C(unit), C(action), which is start, enable, restart, reload or stop, C(paths) and
      C(why), set when no file of it differs. In check mode the action is what the change needs, whatever O(on_change)
      says.
  type: list
  returned: always
"""

from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import Plan, keep, make_folder
from ansible.module_utils.cpkit_units import (
    UNITS,
    UnitFailed,
    bring_up,
    is_alive,
    is_up,
    missing,
    pending,
    properties,
    reload_authentication,
    stale,
    systemctl,
    wait_until_ready,
)


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "files": {"type": "list", "elements": "dict", "default": []},
            "directories": {"type": "list", "elements": "dict", "default": []},
            "unit": {"type": "str", "default": ""},
            "authentication": {"type": "str", "default": ""},
            "absent": {"type": "bool", "default": False},
            "start": {"type": "bool", "default": True},
            "on_change": {"type": "str", "choices": ["refuse", "restart", "reload", "defer"], "default": "refuse"},
            "ready_url": {"type": "str", "default": ""},
            "ready_authority": {"type": "str", "default": ""},
            "timeout": {"type": "int", "default": 60},
            "timeout_scale": {"type": "int", "default": 1},
            "keep": {"type": "str", "default": ""},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    if wanted["absent"]:
        _remove(module)
    unit = wanted["unit"] if wanted["start"] else ""
    plan = Plan(wanted["files"], wanted["directories"])
    why = stale(unit, _unit_file(wanted)) if unit and not plan.paths else ""
    running = bool(unit) and is_up(properties(unit))
    by_itself = plan.paths == [wanted["authentication"]] and not stale(unit, _unit_file(wanted))
    reloads = wanted["on_change"] == "reload" or by_itself
    change = ("reload" if reloads else "restart") if running and (plan.paths or why) else ""
    action = change or (missing(unit) if unit else "")
    result: dict[str, Any] = {
        "changed": bool(plan.paths or action),
        "paths": plan.paths,
        "diff": plan.diffs() if module._diff else [],  # noqa: SLF001 - Ansible has no public way
        "units": [{"unit": unit, "action": action, "paths": plan.paths, "why": why}] if action else [],
    }
    if change and wanted["on_change"] == "refuse":
        _refuse(module, why or f"these would change: {', '.join(plan.paths)}", result)
    if not module.check_mode:
        try:
            _apply(wanted, plan, unit, change)
        except (UnitFailed, OSError, KeyError) as error:
            module.fail_json(msg=str(error), **result)
    module.exit_json(**result)


def _remove(module: AnsibleModule) -> None:
    unit = module.params["unit"]
    plan = Plan([{"path": entry["path"], "absent": True} for entry in module.params["files"]], [])
    if plan.paths and not module.check_mode:
        systemctl("disable", "--quiet", "--now", unit, check=False)  # an interrupted run may have removed its file
        plan.apply()
        systemctl("daemon-reload")
    units = [{"unit": unit, "action": "stop", "paths": plan.paths, "why": ""}] if plan.paths else []
    module.exit_json(changed=bool(plan.paths), paths=plan.paths, units=units)


def _refuse(module: AnsibleModule, reason: str, result: dict[str, Any]) -> None:
    unit = module.params["unit"]
    if module.check_mode:
        module.warn(f"{unit} is running: bootstrap would refuse these changes")
        return
    module.fail_json(
        msg=f"{unit} is running and {reason}. Nothing was changed: bootstrap never restarts a running control plane. "
        "See the difference with cpkit plan, then run cpkit reconfigure; for another version: cpkit upgrade.",
        **result,
    )


def _apply(wanted: dict[str, Any], plan: Plan, unit: str, change: str) -> None:
    if wanted["keep"]:
        keep([str(entry["path"]) for entry in plan.files], wanted["keep"], absent=bool(unit))
    watched = change == "reload" and bool(wanted["authentication"])
    if change == "restart" or watched or (plan.paths and not change and unit and is_alive(properties(unit))):
        make_folder(pending(unit).parent)
        pending(unit).touch()
    if watched:
        change = "" if reload_authentication(Path(wanted["authentication"]), plan.apply) else "restart"
    else:
        plan.apply()
    if any("/systemd/" in path for path in plan.paths):
        systemctl("daemon-reload")
    if not unit or (wanted["on_change"] == "defer" and not watched):
        return
    try:
        bring_up(unit, change, wanted["timeout_scale"])
    finally:
        pending(unit).unlink(missing_ok=True)
    if wanted["ready_url"]:
        wait_until_ready(
            unit, wanted["ready_url"], wanted["ready_authority"], wanted["timeout"] * wanted["timeout_scale"]
        )


def _unit_file(wanted: dict[str, Any]) -> str:
    path = str(UNITS / wanted["unit"])
    return next((str(entry["content"]) for entry in wanted["files"] if entry["path"] == path), "")


if __name__ == "__main__":
    main()

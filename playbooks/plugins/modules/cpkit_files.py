"""Ansible module: write a set of files atomically, and make sure that a systemd unit runs with them."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_files
short_description: Write files atomically, and start or restart the systemd unit that uses them
description:
  - Each file is staged next to its target with its mode and owner, and synced. Then all files are renamed into place.
  - A running unit also counts as changed if its binary or flags differ from its unit file, or if it was not restarted
    after its files changed.
  - The action plugin skips the module if C(host_facts) shows that nothing differs.
options:
  files:
    description:
      - A regular file has C(path), C(content), and C(mode), and optionally C(owner), C(group), and C(secret).
      - A symbolic link has C(path) and C(link). A file to remove has C(path) and C(absent).
      - With an empty C(mode), only the content is replaced. Links are followed, and the mode and owner are kept.
    type: list
    elements: dict
    default: []
  directories:
    description: Entries with C(path) and C(mode), and optionally C(owner) and C(group).
    type: list
    elements: dict
    default: []
  unit:
    description: The systemd unit that uses these files.
    type: str
    default: ""
  authentication:
    description:
      - The file that kube-apiserver reloads by itself. If no other file changes, the module waits for that reload.
      - kube-apiserver does not reload a file with an unreachable issuer, so it is restarted in that case.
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
    description: A URL on the node that returns 200 once the unit is ready.
    type: str
    default: ""
  ready_authority:
    description: The CA bundle that verifies the URL's certificate.
    type: str
    default: ""
  ready_command:
    description: A command that succeeds once the unit is ready. It runs only after a change.
    type: list
    elements: str
    default: []
  timeout:
    description: Seconds to wait for O(ready_url) or O(ready_command).
    type: int
    default: 60
  timeout_scale:
    description: Multiplies O(timeout), and the time that a failing unit has to start. The action plugin sets it.
    type: int
    default: 1
  keep:
    description:
      - A directory that keeps the replaced files until C(cpkit_rollback) restores or removes them.
      - With O(unit), a rollback also removes the files that were added.
    type: str
    default: ""
  batch:
    description:
      - The options of several calls, to use instead of the options above.
      - All files are written first. Then the units are started together, and awaited in this order.
    type: list
    elements: dict
    default: []
author: cpkit
"""

RETURN = r"""
paths:
  description: The files and directories that differed.
  type: list
  returned: always
units:
  description:
    - The units that differed, each with C(unit), C(action), C(paths), and C(why), which is set if no file differed.
    - The action is start, enable, restart, reload, or stop. In check mode, it is what the change needs, regardless of
      O(on_change).
  type: list
  returned: always
"""

from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import Plan, keep, make_directory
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
    wait_for_command,
    wait_until_ready,
)

OPTIONS = {
    "files": {"type": "list", "elements": "dict", "default": []},
    "directories": {"type": "list", "elements": "dict", "default": []},
    "unit": {"type": "str", "default": ""},
    "authentication": {"type": "str", "default": ""},
    "absent": {"type": "bool", "default": False},
    "start": {"type": "bool", "default": True},
    "on_change": {"type": "str", "choices": ["refuse", "restart", "reload", "defer"], "default": "refuse"},
    "ready_url": {"type": "str", "default": ""},
    "ready_authority": {"type": "str", "default": ""},
    "ready_command": {"type": "list", "elements": "str", "default": []},
    "timeout": {"type": "int", "default": 60},
    "timeout_scale": {"type": "int", "default": 1},
    "keep": {"type": "str", "default": ""},
}


class Service:
    """A set of files, the unit that uses them, and what has to change."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.options = options
        self.unit = unit = options["unit"] if options["start"] else ""
        self.plan = Plan(options["files"], options["directories"])
        paths, unit_path = self.plan.paths, str(UNITS / unit)
        unit_file = next((str(entry["content"]) for entry in options["files"] if entry["path"] == unit_path), "")
        state = properties(unit) if unit else {}
        why = stale(unit, state, unit_file)
        self.why = "" if paths else why
        reloads = options["on_change"] == "reload" or (paths == [options["authentication"]] and not why)
        self.change = ("reload" if reloads else "restart") if is_up(state) and (paths or self.why) else ""
        self.action = self.change or (missing(state) if unit else "")
        self.watched = self.change == "reload" and bool(options["authentication"])
        self.starts = bool(unit) and (options["on_change"] != "defer" or self.watched)

    def write(self) -> None:
        unit, plan, options = self.unit, self.plan, self.options
        if options["keep"]:
            keep([str(entry["path"]) for entry in plan.files], options["keep"], absent=bool(unit))
        starting = plan.paths and not self.change and unit and is_alive(properties(unit))
        if self.change == "restart" or self.watched or starting:
            make_directory(pending(unit).parent)
            pending(unit).touch()
        if not self.watched:
            plan.apply()
        elif reload_authentication(Path(options["authentication"]), plan.apply):
            self.change = ""
            pending(unit).unlink()
        else:
            self.change = "restart"

    def bring_up(self) -> None:
        unit, options = self.unit, self.options
        # A unit that was starting with its old files may be up by now.
        change = self.change or ("restart" if pending(unit).exists() else "")
        try:
            bring_up(unit, change, options["timeout_scale"])
        finally:
            pending(unit).unlink(missing_ok=True)
        timeout = options["timeout"] * options["timeout_scale"]
        if options["ready_url"]:
            wait_until_ready(unit, options["ready_url"], options["ready_authority"], timeout)
        if options["ready_command"] and (self.action or self.plan.paths):
            wait_for_command(unit, options["ready_command"], timeout)


def main() -> None:
    batch = {"type": "list", "elements": "dict", "default": [], "options": OPTIONS}
    module = AnsibleModule(argument_spec={**OPTIONS, "batch": batch}, supports_check_mode=True)
    if module.params["absent"]:
        _remove(module)
    services = [Service(options) for options in module.params["batch"] or [module.params]]
    paths = [path for service in services for path in service.plan.paths]
    units = [
        {"unit": service.unit, "action": service.action, "paths": service.plan.paths, "why": service.why}
        for service in services
        if service.action
    ]
    result: dict[str, Any] = {"changed": bool(paths or units), "paths": paths, "units": units, "diff": []}
    if module._diff:  # noqa: SLF001 - Ansible has no public attribute
        result["diff"] = [diff for service in services for diff in service.plan.diffs()]
    for service in services:
        if service.change and service.options["on_change"] == "refuse":
            _refuse(module, service, result)
    if not module.check_mode:
        try:
            _apply(services)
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


def _refuse(module: AnsibleModule, service: Service, result: dict[str, Any]) -> None:
    if module.check_mode:
        module.warn(f"{service.unit} is running: bootstrap would refuse these changes")
        return
    reason = service.why or f"these files would change: {', '.join(service.plan.paths)}"
    module.fail_json(
        msg=f"{service.unit} is running and {reason}. Nothing was changed, because bootstrap never restarts a running "
        "service. Review the changes with cpkit plan, then run cpkit reconfigure, or cpkit upgrade for a new version.",
        **result,
    )


def _apply(services: list[Service]) -> None:
    for service in services:
        service.write()
    if any("/systemd/" in path for service in services for path in service.plan.paths):
        systemctl("daemon-reload")
    services = [service for service in services if service.starts]
    stopped = [service.unit for service in services if service.action == "start"]
    if len(stopped) > 1:
        systemctl("start", "--no-block", *stopped, check=False)  # bring_up reports a failure, with the unit's journal
    for service in services:
        service.bring_up()


if __name__ == "__main__":
    main()

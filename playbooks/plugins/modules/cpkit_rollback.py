"""Ansible module: restore the files that cpkit_files replaced, or remove them."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_rollback
short_description: Restore the files that C(cpkit_files) replaced, or remove them
options:
  path:
    description: The directory that was passed to C(cpkit_files) as C(keep).
    type: str
    required: true
  state:
    description: Whether to restore the replaced files, or to delete them.
    type: str
    choices: [restored, removed]
    required: true
  skip:
    description: Files that keep their new content.
    type: list
    elements: str
    default: []
  restart:
    description:
      - The units that use the files, in start order. If any file was restored, all of them are restarted. Otherwise
        only those that are stopped, disabled, or out of date are.
      - A unit that fails to start causes only a warning, because it may have been down before the change.
    type: list
    elements: str
    default: []
author: cpkit
"""

RETURN = r"""
paths:
  description: The files that were restored.
  type: list
  returned: always
"""

from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import Plan, kept, remove_kept
from ansible.module_utils.cpkit_units import UnitFailed, is_settled, pending, restart, systemctl


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "str", "required": True},
            "state": {"type": "str", "choices": ["restored", "removed"], "required": True},
            "skip": {"type": "list", "elements": "str", "default": []},
            "restart": {"type": "list", "elements": "str", "default": []},
        },
        supports_check_mode=True,
    )
    directory, restoring = module.params["path"], module.params["state"] == "restored"
    exists = Path(directory).is_dir()
    plan = Plan(
        [entry for entry in kept(directory) if entry["path"] not in module.params["skip"]] if restoring else [], []
    )
    if exists and not module.check_mode:
        plan.apply()
        if restoring:
            units = [f"{unit.removesuffix('.service')}.service" for unit in module.params["restart"]]
            _restart(module, [unit for unit in units if plan.paths or not is_settled(unit)])
        remove_kept(directory)  # last, so that an interrupted rollback can be repeated
    module.exit_json(changed=exists, paths=plan.paths)


def _restart(module: AnsibleModule, units: list[str]) -> None:
    if not units:
        return
    systemctl("daemon-reload")
    try:
        restart(units)
    except UnitFailed as error:
        module.warn(str(error))
    finally:
        for unit in units:
            pending(unit).unlink(missing_ok=True)


if __name__ == "__main__":
    main()

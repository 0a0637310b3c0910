"""Ansible module: restore the files that cpkit_files replaced, or remove them."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_rollback
short_description: Restore the files that C(cpkit_files) replaced, or remove them
options:
  path:
    description: The folder given to C(cpkit_files) as C(keep).
    type: str
    required: true
  state:
    description: Whether the replaced files are put back, or only removed from the folder.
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
      - Units that run with the files, in the order of their start. All are restarted if files were put back,
        else only those that do not run as their files say.
      - One that does not start is only a warning, as it may not have run before either.
    type: list
    elements: str
    default: []
author: cpkit
"""

RETURN = r"""
paths:
  description: The files that were put back.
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
    folder, restoring = module.params["path"], module.params["state"] == "restored"
    exists = Path(folder).is_dir()
    plan = Plan(
        [entry for entry in kept(folder) if entry["path"] not in module.params["skip"]] if restoring else [], []
    )
    if exists and not module.check_mode:
        plan.apply()
        if restoring:
            units = [f"{unit.removesuffix('.service')}.service" for unit in module.params["restart"]]
            _restart(module, [unit for unit in units if plan.paths or not is_settled(unit)])
        remove_kept(folder)  # only now, so that an interrupted rollback can be repeated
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

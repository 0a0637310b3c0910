"""Run one of cpkit's Ansible modules in its own process, as a node does."""

import json
import os
import runpy
import sys
import traceback
from dataclasses import dataclass
from typing import Any, TextIO

import ansible.module_utils
from ansible.module_utils import basic

from cpkit.paths import ansible_root

PLUGINS = ansible_root() / "playbooks" / "plugins"
ansible.module_utils.__path__.append(str(PLUGINS / "module_utils"))


@dataclass(frozen=True)
class Result:
    """What a module returned."""

    values: dict[str, Any]
    text: str

    @property
    def changed(self) -> bool:
        return bool(self.values["changed"])

    @property
    def problem(self) -> str:
        """The failure message, or an empty string."""
        return str(self.values["msg"]) if self.values.get("failed") else ""


def run_module(
    name: str,
    arguments: dict[str, Any],
    *,
    check: bool = False,
    diff: bool = False,
    constants: dict[str, Any] | None = None,
    path: str = "",
) -> Result:
    """Run a module. `constants` overrides constants in the module and in what it imports."""
    parameters = {**arguments, "_ansible_check_mode": check, "_ansible_diff": diff}
    read_end, write_end = os.pipe()
    child = os.fork()  # Ansible's imports are slow, so the child inherits them
    if not child:
        with os.fdopen(write_end, "w") as stream:
            _run(name, parameters, constants or {}, path, stream)
        os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end) as output:
        text = output.read()
    os.waitpid(child, 0)
    assert text.rstrip().endswith("}"), text
    return Result(json.loads(text.splitlines()[-1]), text)


def _run(name: str, parameters: dict[str, Any], constants: dict[str, Any], path: str, stream: TextIO) -> None:
    sys.stdout = sys.stderr = stream
    if path:
        os.environ["PATH"] = f"{path}:{os.environ['PATH']}"
    basic._ANSIBLE_ARGS, basic._ANSIBLE_PROFILE = json.dumps({"ANSIBLE_MODULE_ARGS": parameters}).encode(), "legacy"
    try:
        main = runpy.run_path(str(PLUGINS / "modules" / f"{name}.py"))["main"]
        imported = [vars(module) for key, module in sys.modules.items() if key.startswith("ansible.module_utils.cpkit")]
        for scope in (main.__globals__, *imported):
            scope.update({key: type(scope[key])(value) for key, value in constants.items() if key in scope})
        main()
    except SystemExit:
        pass
    except BaseException:
        traceback.print_exc()

"""Role `node` installs packages also where the lists of packages are old, or other programs install some."""

import json
import sys
from pathlib import Path

import pytest

from cpkit import ansible
from cpkit.errors import CpkitError

PLAYBOOK = """
- hosts: control_plane
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: node, tasks_from: packages}
"""
INVENTORY = """
control_plane:
  vars: {cluster_name: test, cluster_endpoint: 192.0.2.100}
  hosts: {cp1: {ansible_host: 192.0.2.11}}
"""
# A package manager whose lists know the package only once they are refreshed.
MANAGER = """
import json, pathlib
from ansible.module_utils.basic import AnsibleModule
options = {"name": {"type": "list"}, "state": {}, "lock_timeout": {"type": "int"}, "update_cache": {"type": "bool"}}
module = AnsibleModule(options)
with pathlib.Path("LOG").open("a") as log:
    log.write(json.dumps(module.params) + "\\n")
if FAILS or not module.params["update_cache"]:
    module.fail_json(msg="404 Not Found")
module.exit_json(changed=True)
"""


def install(folder: Path, *, fails: bool = False) -> tuple[ansible.Outcome, list[dict[str, object]]]:
    """Install a package, and return what the package manager was asked."""
    (folder / "library").mkdir()
    text = MANAGER.replace("LOG", str(folder / "asked")).replace("FAILS", str(fails))
    (folder / "library/old_lists.py").write_text(text)
    (folder / "play.yml").write_text(PLAYBOOK)
    (folder / "hosts.yml").write_text(INVENTORY)
    variables = {
        "ansible_connection": "local",
        "ansible_package_use": "old_lists",
        "ansible_python_interpreter": sys.executable,
        "node_packages": ["runc"],
    }
    play = ansible.Play(str(folder / "play.yml"), folder / "hosts.yml", variables=variables)
    outcome = ansible.run(play, log=folder / "log", on_event=lambda _: None)
    return outcome, [json.loads(line) for line in (folder / "asked").read_text().splitlines()]


def test_old_lists_are_refreshed_when_a_package_cannot_be_installed(tmp_path: Path) -> None:
    outcome, asked = install(tmp_path)
    assert outcome.code == 0, (tmp_path / "log").read_text()
    assert [call["update_cache"] for call in asked] == [None, True]
    assert all(call["lock_timeout"] == 300 for call in asked)


def test_a_package_that_is_nowhere_is_named_with_the_reason(tmp_path: Path) -> None:
    outcome, _ = install(tmp_path, fails=True)
    with pytest.raises(CpkitError, match=r"cp1: .+: 404 Not Found"):
        raise ansible.failure(outcome)

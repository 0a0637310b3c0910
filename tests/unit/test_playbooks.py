"""Every playbook checks which cluster a machine belongs to, and locks the cluster, before it changes anything."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.inventory.spec import ClusterSpec, section_of
from cpkit.paths import ansible_root

PLAYBOOKS = sorted((ansible_root() / "playbooks").rglob("*.yml"))
PLAYBOOKS = [path for path in PLAYBOOKS if path.parent.name in {"playbooks", "steps"}]
READ_ONLY = {"gate", "etcd_copy"}  # roles that leave a host as it was


def plays(playbook: Path) -> Iterator[dict[str, Any]]:
    """Yield the plays of a playbook, and of those that it imports, in order."""
    for play in YAML(typ="safe").load(playbook):
        if imported := play.get("ansible.builtin.import_playbook"):
            yield from plays(playbook.parent / imported)
        else:
            yield play


def steps(play: dict[str, Any]) -> Iterator[str]:
    """Yield the roles of a play and the modules of its own tasks, in order."""
    for role in play.get("roles", []):
        yield role if isinstance(role, str) else role["role"]
    for task in play.get("tasks", []):
        role = task.get("ansible.builtin.import_role")
        yield "/".join(role.values()) if role else next(word for word in task if word not in {"name", "vars"})


def groups(play: dict[str, Any]) -> set[str]:
    """Return the groups of a play's hosts; nodes named by a variable belong to the control plane."""
    hosts = play["hosts"]
    return {"control_plane"} if "{{" in hosts else set(hosts.split(":"))


@pytest.mark.parametrize("playbook", PLAYBOOKS, ids=lambda path: path.stem)
def test_nothing_changes_before_the_cluster_is_locked(playbook: Path) -> None:
    locked: set[str] = set()
    for play in plays(playbook):
        for step in steps(play):
            if step == "lock":
                locked |= groups(play)
            elif step not in READ_ONLY | {"lock/release"}:
                assert locked >= groups(play) | {"control_plane"}, f"{play['name']}: {step}"


@pytest.mark.parametrize("playbook", PLAYBOOKS, ids=lambda path: path.stem)
def test_a_variable_is_checked_for_every_machine_that_its_role_changes(playbook: Path) -> None:
    names = set(ClusterSpec.model_fields) - {"artifacts_source"}  # which only cpkit itself reads
    for play in plays(playbook):
        for role in {step.partition("/")[0] for step in steps(play)}:
            for name in (name for name in names if name.startswith(f"{role}_")):
                assert groups(play) <= set(section_of(name).hosts), f"add the hosts to SECTIONS[{role!r}] in spec.py"


def test_every_batched_task_is_in_one_batch():
    roles = ansible_root() / "roles"
    collect, *batches = YAML(typ="safe").load(roles / "node_components/tasks/main.yml")
    names = [task["ansible.builtin.import_role"]["name"] for task in collect["block"]]
    tasks = [task for name in names for task in YAML(typ="safe").load(roles / name / "tasks/main.yml")]
    listed = [name for task in batches for name in re.findall(r"\w+__\w+", task["cpkit_files"]["batch"])]
    assert sorted(listed) == sorted(task.get("register", task["name"]) for task in tasks if "cpkit_files" in task)

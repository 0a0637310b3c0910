"""Check the lab tests' helpers without a lab, so that a renamed role or JSON key fails here and not hours later."""

import ast
import json
import re
from pathlib import Path

import pytest

from cpkit import ansible
from cpkit.change.plays import Plays
from cpkit.health.checks import judge
from cpkit.health.quorum import membership
from cpkit.output.health import health_json
from cpkit.output.progress import JsonView
from cpkit.paths import ansible_root
from cpkit.runs.run import open_run
from tests.e2e.cluster import Health, wait_until
from tests.e2e.journal import AfterPass, InTurn, Role, assert_changed_in_order, changed_hosts, events_of, turns
from tests.e2e.rotation import this_round
from tests.unit import health_snapshots

LAB_TESTS = sorted((Path(__file__).parents[1] / "e2e").glob("*.py"))
ROLLOUT = """
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.include_role: {name: etcd}
    - ansible.builtin.import_role: {name: gate}
"""


def test_every_role_that_lab_tests_wait_for_exists():
    used = {name for path in LAB_TESTS for name in re.findall(r"\bRole\.(\w+)", path.read_text())}
    assert used
    assert used <= set(Role)


def test_no_lab_test_depends_on_a_task_title():
    files = [*ansible_root().glob("roles/*/tasks/*.yml"), *ansible_root().glob("playbooks/**/*.yml")]
    titles = {
        title for path in files for title in re.findall(r"- name: (\S+ .*?)(?: #.*)?$", path.read_text(), re.MULTILINE)
    }
    assert titles
    for path in LAB_TESTS:
        texts = {node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant)}
        assert not texts & titles, f"{path.name}: wait for a role instead, with tests/e2e/journal.py"


@pytest.mark.usefixtures("state_home")
def test_turns_roles_and_changes_are_read_from_a_real_journal(tmp_path):
    for role, changed in {"etcd": "true", "gate": "false"}.items():
        tasks = tmp_path / "roles" / role / "tasks"
        tasks.mkdir(parents=True)
        (tasks / "main.yml").write_text(f"- {{ansible.builtin.debug: {{}}, changed_when: {changed}, no_log: true}}")
    (tmp_path / "play.yml").write_text(ROLLOUT)
    (tmp_path / "hosts").write_text("cp1 ansible_connection=local\ncp2 ansible_connection=local\n")
    with open_run("prod", "upgrade") as run:
        plays = Plays(None, run, JsonView())
        with plays.step("Prepare"):
            pass
        for node in ("cp2", "cp1"):
            with plays.step("Hand over", nodes=[node]):
                pass
            with plays.step(f"Upgrade on {node}", nodes=[node], kind="Upgrade"):
                plays.apply(ansible.Play(str(tmp_path / "play.yml"), tmp_path / "hosts", limit=node))
        with plays.step("Verify"):
            pass
    events = events_of(run.directory)

    assert [(turn.nodes, turn.outcome) for turn in turns(events)] == [(["cp2"], "done"), (["cp1"], "done")]
    assert (changed_hosts(events, Role.etcd), changed_hosts(events, Role.gate)) == ({"cp1", "cp2"}, set())
    with pytest.raises(AssertionError):
        assert_changed_in_order(events, Role.etcd, Role.gate)

    def reached_at(point):
        return next((events[end - 1] for end in range(1, len(events) + 1) if point(events[:end])), None)

    gates = [event for event in events if event.get("role") == "gate"]
    assert reached_at(InTurn("Upgrade", 2, (Role.etcd, Role.gate))) is gates[1]
    assert reached_at(InTurn("Upgrade", 2, (Role.gate, Role.etcd))) is None
    assert reached_at(AfterPass("Upgrade"))["step"] == "Verify"
    assert reached_at(AfterPass("Upgrade", 2)) is None


@pytest.mark.parametrize("name", health_snapshots.NAMES)
def test_voters_are_counted_as_cpkit_counts_them(name):
    snapshot = health_snapshots.captured(name)
    health, members = Health(0, json.loads(health_json(snapshot, judge(snapshot))), 0), membership(snapshot)
    assert health.voters == (len(members.voters), len(members.healthy))
    assert health.leader == members.leader


@pytest.mark.parametrize(("cases", "count", "rounds"), [(22, 3, 8), (9, 3, 3), (3, 1, 3), (2, 5, 1)])
def test_consecutive_rounds_cover_every_case_once(cases, count, rounds):
    chosen = [this_round(range(cases), count, number) for number in range(5, 5 + rounds)]
    assert all(0 < len(picked) <= count and picked == sorted(picked) for picked in chosen)
    assert sorted(case for picked in chosen for case in picked) == list(range(cases))


def test_a_wait_that_times_out_fails():
    with pytest.raises(AssertionError, match="still down"):
        wait_until(lambda: False, 0, lambda: "still down")

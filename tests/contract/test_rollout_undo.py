"""When the rollout role may return an etcd member to its previous version."""

import json
import subprocess
import sys
from pathlib import Path

from cpkit.paths import ansible_root

OLD, NEW, DOWN = ("3.6.18", "3.6.0"), ("3.7.5", "3.6.0"), None
# The member's previous version, each member's (server, cluster) version, and whether it must keep the new one.
CASES = {
    "the first member": ("3.6.18", [NEW, OLD, OLD], False),
    "the last member, which did not start": ("3.6.18", [NEW, NEW, DOWN], False),
    "the last member, before the cluster version advances": ("3.6.18", [NEW, NEW, NEW], True),
    "the last member, which stopped afterward": ("3.6.18", [("3.7.5", "3.7.0"), ("3.7.5", "3.7.0"), DOWN], True),
    "a patch release": ("3.6.17", [OLD, OLD, OLD], False),
    "an undecided cluster version": ("3.6.17", [("3.6.18", "not_decided"), DOWN, DOWN], False),
    "no member responds": ("3.6.18", [DOWN], False),
    "a downgrade": ("3.7.5", [OLD, OLD, OLD], False),
}


def test_etcd_is_rolled_back_unless_all_members_run_a_new_minor_version(tmp_path):
    root, tasks = ansible_root(), []
    for name, (previous, members, keeps) in CASES.items():
        results = [{"json": {"etcdserver": one[0], "etcdcluster": one[1]}} if one else {} for one in members]
        registered = {
            "rollout__etcd": {"stat": {"exists": True, "lnk_target": previous}},
            "rollout__versions": {"results": results},
        }
        tasks.append({"name": name, "assert": {"that": f"rollout__etcd_upgraded == {keeps}"}, "vars": registered})
    play = {"hosts": "localhost", "vars_files": [f"{root}/roles/rollout/vars/main.yml"], "tasks": tasks}
    (tmp_path / "play.yml").write_text(json.dumps([play | {"gather_facts": False}]))
    argv = [Path(sys.executable).with_name("ansible-playbook"), "--inventory=localhost,", tmp_path / "play.yml"]
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"ok={len(CASES)} " in done.stdout

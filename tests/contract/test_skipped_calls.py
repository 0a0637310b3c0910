"""A module call is skipped only if the host's facts prove that it would change nothing."""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from cpkit import ansible, host_state
from tests.contract.ansible_module import run_module

OWNER = Path("/proc/self").owner()
SYSTEMCTL = """#!/bin/sh
cd {root}
case $1 in
show) cat state ;;
is-enabled) echo disabled ;;
esac
"""
# Shell commands, which run in the directory of the files.
DRIFT = {
    "content": "echo x >> unit.conf",
    "mode": "chmod 640 unit.conf",
    "setuid bit": "chmod u+s unit.conf",
    "missing file": "rm unit.conf",
    "link instead of the file": "mv unit.conf moved; ln -s moved unit.conf",
    "link target": "ln -sfn v2 current",
    "directory mode": "chmod 755 data",
    "missing directory": "rmdir data",
    "file that must be absent": "touch obsolete",
    "dangling link that must be absent": "ln -s nowhere obsolete",
    "stopped unit": "sed -i s/=active/=inactive/ state",
    "disabled unit": "sed -i s/=enabled/=disabled/ state",
    "pending restart": "touch a.service.pending",
    "sysctl": "echo 0 > forward",
}
if os.geteuid() == 0:
    DRIFT |= {"owner": "chown nobody unit.conf", "group": "chgrp 1 unit.conf"}


def host_with_running_unit(tmp_path):
    (tmp_path / "systemctl").write_text(SYSTEMCTL.format(root=tmp_path))
    (tmp_path / "systemctl").chmod(0o755)
    (tmp_path / "state").write_text("ActiveState=active\nUnitFileState=enabled\nMainPID=0\n")
    return {"constants": dict.fromkeys(("PENDING", "UNITS", "SETTINGS"), str(tmp_path)), "path": str(tmp_path)}


def gather(monkeypatch, host, **inspect):
    """Return the variables of a host whose facts were just gathered."""
    facts = run_module("cpkit_lock", {"state": "read", "owner": "", "cluster": "prod", **inspect}, **host).values
    monkeypatch.setattr(host_state, "CURRENT", {"cp1"})
    return {"inventory_hostname": "cp1", "host_facts": facts}


@pytest.mark.parametrize("drift", ["none", *DRIFT])
def test_the_facts_show_every_difference_that_the_module_finds(tmp_path, monkeypatch, drift):
    host = host_with_running_unit(tmp_path)
    (tmp_path / "a.service").write_text("ExecStartPre=sysctl --write forward=1\n")
    (tmp_path / "forward").write_text("1")
    (tmp_path / os.fsdecode(b"not UTF-8 \xff")).touch()
    directories = [{"path": f"{tmp_path}/data", "mode": "0700", "owner": OWNER}]
    files = [
        {"path": f"{tmp_path}/unit.conf", "content": "é\n", "mode": "0600", "owner": OWNER},
        {"path": f"{tmp_path}/current", "link": "v1"},
        {"path": f"{tmp_path}/obsolete", "absent": True},
    ]
    call = {"files": files, "directories": directories}
    assert run_module("cpkit_files", call).changed
    subprocess.run(["sh", "-ec", DRIFT.get(drift, "true")], cwd=tmp_path, check=True)

    paths = [f"{tmp_path}/*", f"{tmp_path}/obsolete"]
    variables = gather(monkeypatch, host, inspect_paths=paths, inspect_units={"a.service": ""})
    skips = host_state.is_in_place(variables, directories + files, "a.service")
    changes = run_module("cpkit_files", call | {"unit": "a.service"}, check=True, **host).changed
    assert (skips, changes) == (drift == "none", drift != "none")


def test_facts_are_trusted_only_until_a_task_changes_the_host_or_fails(tmp_path):
    # Each host has its own file. The interpreter counts the modules that run.
    hosts = ("unchanged", "changed", "failed")
    for host in hosts:
        (tmp_path / host).write_text("right")
        (tmp_path / host).chmod(0o600)
        (tmp_path / f"{host}.python").write_text(f'#!/bin/sh\necho >> $0.runs\nexec {sys.executable} "$@"\n')
        (tmp_path / f"{host}.python").chmod(0o755)
    lines = [f"{host} ansible_connection=local ansible_python_interpreter={tmp_path}/{host}.python\n" for host in hosts]
    (tmp_path / "hosts").write_text("".join(lines))
    path = f"{tmp_path}/{{{{ inventory_hostname }}}}"
    tasks = [
        {
            "cpkit_lock": {"state": "read", "owner": "", "cluster": "prod", "inspect_paths": [path]},
            "register": "host_facts",
        },
        {
            "raw": f"echo wrong > {path}; test {{{{ inventory_hostname }}}} = changed",
            "when": "inventory_hostname != 'unchanged'",
            "ignore_errors": True,
        },
        {"cpkit_files": {"files": [{"path": path, "content": "right", "mode": "0600", "owner": OWNER}]}},
    ]
    (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "all", "tasks": tasks}]))
    play = ansible.Play(str(tmp_path / "play.yml"), tmp_path / "hosts")
    assert not ansible.run(play, log=tmp_path / "log", on_event=lambda _: None).failures
    assert [(tmp_path / host).read_text() for host in hosts] == ["right"] * 3
    assert [(tmp_path / f"{host}.python.runs").read_text().count("\n") for host in hosts] == [1, 2, 2]


@pytest.mark.parametrize(("status", "wanted_path", "skips"), [(200, "", True), (503, "", False), (200, "other", False)])
def test_the_wait_for_a_unit_is_skipped_only_if_the_same_url_was_ready(
    tmp_path, monkeypatch, status, wanted_path, skips
):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            self.end_headers()

    host = host_with_running_unit(tmp_path)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/"
        variables = gather(monkeypatch, host, inspect_units={"a.service": url})
    assert host_state.is_in_place(variables, [], "a.service", url + wanted_path) is skips

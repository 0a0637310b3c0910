"""cpkit inventory, which contacts no machine."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from cpkit.cli.health import health_app
from cpkit.cli.inventory import inventory_app
from cpkit.errors import UsageError
from cpkit.inventory.load import load_inventory
from cpkit.ssh import HostKeyUnknown, connect
from tests.contract.cli import invoke
from tests.contract.sshd import Sshd

HOSTS = """\
all:
  children:
    control_plane:
      hosts:
        cp1: {ansible_host: 192.0.2.11, node_address: 198.51.100.11}
    worker:
      hosts:
        wk1: {ansible_host: 192.0.2.31, ansible_port: 2222}
    haproxy:
      hosts: {lb1: }
"""
VARIABLES = """\
cluster_name: prod
cluster_endpoint: api.example.org
cluster_feature_gates: {SomeFeature: 'true'}
artifacts_source: https://mirror:hunter2@mirror.example.org
ansible_user: admin
ansible_become_password: hunter3
ansible_ssh_private_key_file: ~/.ssh/prod
ansible_ssh_common_args: -J ops@192.0.2.5
"""


@pytest.fixture
def inventory(empty_home: Path) -> Path:
    folder = empty_home / "prod"
    (folder / "group_vars").mkdir(parents=True)
    (folder / "hosts.yml").write_text(HOSTS)
    (folder / "group_vars" / "all.yml").write_text(VARIABLES)
    return folder


def read(inventory: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(invoke(inventory_app, "-i", str(inventory), "-o", "json").stdout)
    return document


def test_every_variable_has_its_value_and_origin(inventory: Path) -> None:
    document = read(inventory)
    variables, file = document["variables"], str(inventory / "group_vars" / "all.yml")
    assert variables["cluster_endpoint"] == {"value": "api.example.org", "default": False, "file": file, "line": 2}
    assert variables["cluster_feature_gates"]["value"] == {"SomeFeature": True}
    assert variables["pki_ca_days"] == {"value": 3650, "default": True, "file": None, "line": None}
    first, second = document["machines"]
    assert (first["name"], first["role"], first["address"]) == ("cp1", "control_plane", "198.51.100.11")
    assert second["variables"]["ansible_port"]["line"] == 8
    assert document["left_out"] == ["lb1"]


def test_the_way_to_a_machine_has_what_ssh_config_adds(inventory: Path, empty_home: Path) -> None:
    (empty_home / ".ssh" / "config").write_text("Host 192.0.2.5\n  Port 2200\n")
    first, second = (machine["ssh"] for machine in read(inventory)["machines"])
    assert (second["host"], second["port"], second["user"]) == ("192.0.2.31", 2222, "admin")
    assert first["key_files"][0] == str(empty_home / ".ssh" / "prod")
    assert first["jump_hosts"] == ["ops@192.0.2.5:2200"]
    assert first["known_hosts"][0] == str(empty_home / ".ssh" / "known_hosts")


@pytest.mark.parametrize("output", ["table", "json"])
def test_passwords_are_not_shown(inventory: Path, output: str) -> None:
    done = invoke(inventory_app, "-i", str(inventory), "-o", output)
    assert "hunter" not in done.output
    assert "ansible_become_password" in done.stdout
    assert "not in the control_plane, load_balancer, or worker group: lb1" in done.stderr


def test_the_page_fits_a_terminal(inventory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    lines = invoke(inventory_app, "-i", str(inventory)).stdout.splitlines()
    assert max(map(len, lines)) <= 80
    words = [line.split() for line in lines]
    assert ["wk1", "worker", "192.0.2.31", "admin@192.0.2.31:2222"] in words
    assert ["cluster_name", "prod", "group_vars/all.yml:1"] in words
    assert ["ansible_port", "2222", "wk1", "hosts.yml:8"] in words
    assert ["cluster_pod_mtu", "1450"] in words[words.index(["variable", "default"]) :]


def test_a_second_inventory_is_refused(inventory: Path) -> None:
    for app in (inventory_app, health_app):
        with pytest.raises(UsageError, match="cpkit takes only one inventory"):
            invoke(app, "-i", str(inventory), "--inventory", str(inventory))


@pytest.mark.parametrize("known_hosts", ["/dev/null", "{{ inventory_dir }}/known_hosts"])
def test_the_hint_for_an_unknown_host_key_writes_where_it_is_read(
    server: Sshd, empty_home: Path, known_hosts: str
) -> None:
    folder = empty_home / "my clusters"
    (folder / "group_vars").mkdir(parents=True)
    host = f"{{ansible_host: 127.0.0.1, ansible_port: {server.port}, ansible_ssh_private_key_file: {server.key}}}"
    (folder / "hosts.yml").write_text(f"all: {{children: {{control_plane: {{hosts: {{cp1: {host}}}}}}}}}\n")
    arguments = f"-o StrictHostKeyChecking=no -o UserKnownHostsFile={known_hosts}"
    (folder / "group_vars" / "all.yml").write_text(
        f"cluster_name: prod\ncluster_endpoint: api.example.org\nansible_ssh_common_args: '{arguments}'\n"
    )
    (node,) = load_inventory(folder).nodes
    with pytest.raises(HostKeyUnknown) as caught:
        connect(node)
    subprocess.run(["sh", "-c", caught.value.hint.partition("add it: ")[2]], check=True, capture_output=True)
    connect(node).close()

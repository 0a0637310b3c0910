"""Inventories of earlier releases load, with a warning for what cpkit ignores."""

import json
import os
import subprocess
import sys

import pytest

from cpkit.cli.inventory import inventory_app
from cpkit.inventory.load import InvalidInventory, load_inventory
from cpkit.ssh import HostKeyUnknown, connect
from tests.contract.cli import invoke
from tests.contract.test_inventory_ansible import write
from tests.contract.test_ssh_hardened import ping

pytestmark = pytest.mark.usefixtures("empty_home")

HOSTS = """\
all:
  children:
    control_plane:
      vars: {control_plane}
      hosts: {{cp1: {{ansible_host: 192.0.2.11}}, cp2: {{ansible_host: 192.0.2.12}}}}
    worker:
      vars: {worker}
      hosts: {{wk1: {{ansible_host: 192.0.2.31}}}}
"""
SSH_VARIABLES = ("ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args")
UNHONORED = [
    *("-tt", "-t -t", "-T", "-n", "-N", "-f", "-M", "-2", "-e none", "-E /dev/null", "-W 127.0.0.1:1", "-O exit"),
    *("-S ~/.ssh/cm-%C", "-S/socket", "-L 6443:127.0.0.1:6443", "-TL6443:127.0.0.1:6443", "-R 1:a:1", "-D 1080"),
    *("-o RequestTTY=force", "-orequesttty=yes", "-o 'RequestTTY = force'", "-o RequestTTY force"),
    *("-o 'LocalForward 6443 127.0.0.1:6443'", "-o ControlPath=none", "-o SessionType=none", "-o StdinNull=yes"),
    *("-o KnownHostsCommand=/bin/true", "-o 'KnownHostsCommand\t/bin/true'", "-o '\"KnownHostsCommand\" /bin/true'"),
    *("-o StrictHostKeyChecking=accept-new", "-o UserKnownHostsFile=/dev/null", "-o UserKnownHostsFile=none"),
]


@pytest.fixture
def inventory(tmp_path):
    def write_inventory(variables="", control_plane="{}", worker="{}", files=()):
        hosts = HOSTS.format(control_plane=control_plane, worker=worker)
        text = f"cluster_name: prod\ncluster_endpoint: 192.0.2.100\n{variables}\n"
        return write(tmp_path / "prod", {"hosts.yml": hosts, "group_vars/all.yml": text, **dict(files)})

    return write_inventory


def warned(capsys):
    """The FILE:LINE of each warning that was printed."""
    return [line.split(": ")[1].rpartition("/")[2] for line in capsys.readouterr().err.splitlines()]


@pytest.mark.parametrize("option", UNHONORED)
def test_an_ssh_option_that_cpkit_cannot_honor_is_dropped_with_a_warning(inventory, capsys, option):
    arguments = json.dumps(f"-C {option} -o ConnectionAttempts=2")
    cluster = load_inventory(inventory("\n".join(f"{name}: {arguments}" for name in SSH_VARIABLES)))
    assert {node.ssh.options for node in cluster.nodes} == {("-C", "-o", "ConnectionAttempts=2") * 3}
    assert {*warned(capsys)} == {"all.yml:3", "all.yml:4", "all.yml:5"}


def test_other_flags_in_the_same_word_are_kept_and_a_warning_is_printed_once(inventory, capsys):
    folder = inventory("ansible_ssh_common_args: -4ttCJ ops@192.0.2.5")
    for _ in range(2):
        ssh = load_inventory(folder).nodes[0].ssh
    assert (ssh.options, ssh.proxy_jump) == (("-4", "-C"), "ops@192.0.2.5")
    assert warned(capsys) == ["all.yml:3"]


def test_settings_that_agree_with_cpkit_cause_no_warning(inventory, capsys):
    arguments = "-o ControlMaster=auto -o ControlPersist=60s -o StrictHostKeyChecking=yes"
    load_inventory(inventory(f"ansible_ssh_args: {arguments}\nansible_pipelining: yes\nansible_become_method: sudo"))
    assert not warned(capsys)


@pytest.mark.parametrize(
    "line",
    [
        "ansible_pipelining: false",
        "ansible_ssh_pipelining: 'no'",
        "ansible_pipelining: '{{ x_given_on_the_command_line }}'",
        "ansible_become_method: su",
    ],
)
def test_an_overridden_setting_is_a_warning(inventory, line):
    done = invoke(inventory_app, "-i", str(inventory(line)), "-o", "json")
    document = json.loads(done.stdout)
    assert [warning["line"] for warning in document["warnings"]] == [3]
    assert document["machines"][0]["variables"][line.partition(":")[0]]["value"] in (True, "sudo")


@pytest.mark.parametrize("arguments", ["-tt -S /nowhere/socket", "-o RequestTTY=force"])
def test_plain_ansible_pipelines_whatever_the_user_has_set(server, tmp_path, monkeypatch, arguments):
    server.node()  # pins its key
    monkeypatch.setenv("ANSIBLE_PIPELINING", "false")
    monkeypatch.setenv("ANSIBLE_KEEP_REMOTE_FILES", "true")
    off = dict.fromkeys(("ansible_pipelining", "ansible_ssh_pipelining"), False) if "-tt" in arguments else {}
    write(tmp_path, {"host_vars/cp1.yml": json.dumps(off)})
    arguments += f" -o UserKnownHostsFile={server.root}/known_hosts"
    done = ping(tmp_path, server, ansible_ssh_extra_args=arguments, ansible_remote_tmp=str(tmp_path / "remote"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert not (tmp_path / "remote").exists()  # where modules are copied without pipelining
    with connect(load_inventory(tmp_path).nodes[0]) as connection:
        assert connection.run(["cat"], stdin=b"one\ntwo\n", timeout=60).stdout == b"one\ntwo\n"


@pytest.mark.parametrize("separator", ["=", "\t"])
def test_a_known_hosts_command_does_not_vouch_for_a_host(server, tmp_path, separator):
    command = f"/bin/cat {server.pin(tmp_path / 'vouched')}"
    done = ping(tmp_path, server, ansible_ssh_common_args=f"-o 'KnownHostsCommand{separator}{command}'")
    assert done.returncode == 4
    with pytest.raises(HostKeyUnknown):
        connect(load_inventory(tmp_path).nodes[0])


@pytest.mark.parametrize("environment", [{}, {"ANSIBLE_VAULT_PASSWORD_FILE": "missing"}])
def test_an_encrypted_value_that_cpkit_does_not_read_needs_no_password(inventory, environment):
    folder = inventory("x_other_tool: !vault |\n  $ANSIBLE_VAULT;1.1;AES256\n  6162")
    command = [sys.executable, "-m", "cpkit", "inventory", "-i", folder]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_groups_vars_win_with_a_warning_that_has_both_values(inventory, capsys):
    everywhere = (
        "ansible_user: admin\netcd_quota_backend_bytes: 8589934592\nx_zone: a\nansible_become_password: hunter2"
    )
    group = "{ansible_user: core, etcd_quota_backend_bytes: 2147483648, x_zone: b, ansible_become_password: hunter3}"
    cluster = load_inventory(inventory(everywhere, control_plane=group))
    assert [node.ssh.user for node in cluster.nodes] == ["core", "core", "admin"]
    assert cluster.spec.etcd_quota_backend_bytes == 2 << 30
    printed = capsys.readouterr().err
    assert printed.count("hosts.yml:4") == len(printed.splitlines()) == 4
    assert all(word in printed for word in ("admin", "core", "8589934592", "2147483648", "all.yml:5"))
    assert "hunter" not in printed


def test_no_warning_where_the_precedence_decides_nothing(inventory, capsys):
    group = "{ansible_user: \"{{ 'admin' }}\", ansible_port: 2, ansible_become: false, x_same: 1, x_own: 1}"
    files = {"group_vars/control_plane.yml": "ansible_port: 3"}
    files |= {f"host_vars/{name}.yml": "ansible_become: true" for name in ("cp1", "cp2")}
    everywhere = "ansible_user: admin\nansible_port: 1\nansible_become: true\nx_same: 1"
    load_inventory(inventory(everywhere, control_plane=group, files=files))
    assert not warned(capsys)


@pytest.mark.parametrize(
    ("everywhere", "group"),
    [
        ("kubelet_config: {maxPods: 110}", "{kubelet_config: {maxPods: 250}}"),
        ("kubelet_config: {maxPods: '{{ x_pods }}'}\nx_pods: 110", "{x_pods: 250}"),
    ],
)
def test_a_cluster_wide_value_stays_when_a_groups_vars_would_split_it(inventory, capsys, everywhere, group):
    cluster = load_inventory(inventory(everywhere, worker=group))
    assert cluster.spec.kubelet_config == {"maxPods": 110}
    assert "hosts.yml:7" in warned(capsys)


def test_a_value_that_differs_is_reported_where_the_exception_is(inventory):
    files = {"group_vars/worker.yml": "kubelet_config: {maxPods: 250}"}
    with pytest.raises(InvalidInventory) as caught:
        load_inventory(inventory("kubelet_config: {maxPods: 110}", files=files))
    assert [problem.place.file.name for problem in caught.value.problems] == ["worker.yml"]

"""Flags of components reach them as the inventory has them, as systemd itself reads the units."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.layout.paths import KUBELET_UNITS
from cpkit.layout.paths import UNITS as AGENT_UNITS
from cpkit.paths import ansible_root
from cpkit.systemd import quote, read_flags, write_flags

VALUES = {
    "backslash": "ends with \\",
    "json": '{"a": "b c"}',
    "percent": "100% %h %%",
    "plain": "*,bootstrapsigner,-x=1;2",
    "quotes": 'it\'s "so"',
    "spaces": "a  b\\ c",
    "unicode": "ünï",
}
DOLLARS = {"dollars": "$HOME ${HOME} $$"}
UNITS = {
    "etcd": "etcd",
    "kube_apiserver": "kube-apiserver",
    "kube_controller_manager": "kube-controller-manager",
    "kube_scheduler": "kube-scheduler",
}
VARIABLES = {
    "cluster__emulation": {},
    "cluster__endpoint_host": "192.0.2.100",
    "cluster__members": ["localhost"],
    "cluster__gates": {},
    "cluster_dns_domain": "cluster.local",
    "cluster_pod_cidr": "10.244.0.0/16",
    "cluster_service_cidr": "10.96.0.0/12",
    "node_address": "192.0.2.11",
    "etcd_data_dir": "/var/lib/etcd",
    "etcd_quota_backend_bytes": 1,
    "etcd_auto_compaction_retention": "8h",
    "etcd_heartbeat_interval_ms": 100,
    "etcd_election_timeout_ms": 1000,
    "kube_apiserver_earlier_issuers": [],
    "kube_apiserver_earlier_keys": [],
}


def write_units(folder: Path, units: dict[str, str], variables: dict[str, Any]) -> None:
    """Write the templates of units, named by role, as Ansible does."""
    root = ansible_root()
    play = {
        "hosts": "localhost",
        "connection": "local",
        "gather_facts": False,
        "vars_files": [f"{root}/roles/{role}/vars/main.yml" for role in units],
        "tasks": [
            {"template": {"src": f"{root}/roles/{role}/templates/{unit}.service.j2", "dest": f"{folder}/"}}
            for role, unit in units.items()
        ],
    }
    (folder / "play.yml").write_text(json.dumps([play]))
    settings = {"ANSIBLE_CONFIG": f"{root}/playbooks/ansible.cfg", "ANSIBLE_PYTHON_INTERPRETER": sys.executable}
    program = Path(sys.executable).with_name("ansible-playbook")
    extra = f"--extra-vars={json.dumps(VARIABLES | variables)}"
    argv = [str(program), "--inventory=localhost,", extra, f"{folder}/play.yml"]
    done = subprocess.run(argv, env=os.environ | settings, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_systemd_takes_every_unit_with_any_flags(tmp_path: Path) -> None:
    write_units(tmp_path, UNITS, {f"{role}_extra_args": VALUES | DOLLARS for role in UNITS})
    for unit in UNITS.values():
        path = (tmp_path / f"{unit}.service.j2").rename(tmp_path / f"{unit}.service")
        assert read_flags(path.read_text()).items() >= (VALUES | DOLLARS).items()
        path.write_text(path.read_text().replace(f"/opt/cpkit/{unit}/current/{unit}", "/bin/true"))
    argv = ["systemd-analyze", "verify", "--man=no", *map(str, tmp_path.glob("*.service"))]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_systemd_hands_no_proxy_to_the_parts_of_the_cluster(tmp_path: Path) -> None:
    """A line that systemd does not know makes it name the drop-ins that it reads for a unit."""
    variables = YAML(typ="safe").load(ansible_root() / "roles/node/vars/main.yml")
    assert "\nUnsetEnvironment=HTTP_PROXY HTTPS_PROXY http_proxy https_proxy\n" in variables["node__without_proxy"]
    for entry in variables["node__drop_ins"]:
        assert entry["content"] == "{{ node__without_proxy }}"
        path = tmp_path / Path(entry["path"]).relative_to("/etc/systemd/system")
        path.parent.mkdir()
        path.write_text(variables["node__without_proxy"] + "Unknown=line\n")
    parts = {*AGENT_UNITS["control_plane"], *KUBELET_UNITS}
    for unit in parts:
        (tmp_path / f"{unit}.service").write_text("[Service]\nExecStart=/bin/true\n")
    argv = ["systemd-analyze", "verify", "--man=no"]
    read = {
        unit
        for unit in parts
        if "cpkit-proxy.conf:4: Unknown key"
        in subprocess.run([*argv, tmp_path / f"{unit}.service"], capture_output=True, text=True, check=False).stderr
    }
    assert read == parts - {"containerd"}


@pytest.mark.parametrize(("endpoint", "chance"), [("192.0.2.100", "0.001"), (VARIABLES["node_address"], "0")])
def test_clients_are_sent_to_another_api_server_only_where_one_can_be_reached(
    tmp_path: Path, endpoint: str, chance: str
) -> None:
    variables = {"cluster__endpoint_host": endpoint, "kube_apiserver_extra_args": {}}
    write_units(tmp_path, {"kube_apiserver": "kube-apiserver"}, variables)
    assert read_flags((tmp_path / "kube-apiserver.service.j2").read_text())["goaway-chance"] == chance


@pytest.mark.parametrize(
    ("proxy", "of_the_machine", "expected"),
    [
        ("", None, []),
        ("", "10.0.0.0/8", ['"NO_PROXY=10.0.0.0/8,']),
        (
            "http://proxy:3128/%20",
            None,
            ['"HTTP_PROXY=http://proxy:3128/%%20" "HTTPS_', '"NO_PROXY=.intra.example.org,'],
        ),
    ],
)
def test_containerd_reaches_registries_through_a_proxy_and_the_cluster_without(
    tmp_path: Path, proxy: str, of_the_machine: str | None, expected: list[str]
) -> None:
    variables = {
        "containerd__archives": [],
        "containerd_images": [],
        "containerd_http_proxy": proxy,
        "containerd_no_proxy": [".intra.example.org"] if proxy else [],
        "host_facts": {"no_proxy": of_the_machine},
    }
    write_units(tmp_path, {"containerd": "containerd"}, variables)
    lines = (tmp_path / "containerd.service.j2").read_text().splitlines()
    assignments = [line.removeprefix("Environment=") for line in lines if line.startswith("Environment=")]
    assert len(assignments) == len(expected)
    assert all(line.startswith(start) for line, start in zip(assignments, expected, strict=True)), assignments
    assert not assignments or assignments[-1].endswith(',10.96.0.0/12,10.244.0.0/16,192.0.2.100,.svc,.cluster.local"')


def test_systemd_reads_a_quoted_word_as_it_was(tmp_path: Path) -> None:
    """Paths in tmpfiles.d are read as commands in units are, but for `$`."""
    folder = tmp_path / "read"
    folder.mkdir()
    lines = [f"f {quote(f'{folder}/{value}')} 0644 - - -\n" for value in VALUES.values()]
    (tmp_path / "test.conf").write_text("".join(lines))
    subprocess.run(["systemd-tmpfiles", "--create", tmp_path / "test.conf"], check=True)
    assert {path.name for path in folder.iterdir()} == set(VALUES.values())


def test_a_flag_with_several_values_is_repeated_and_its_first_read() -> None:
    written = write_flags({"issuer": ["own", "earlier"], "none": []})
    assert written == "  --issuer=own \\\n  --issuer=earlier"
    assert read_flags(written) == {"issuer": "own"}


def test_what_needs_no_quotes_gets_none() -> None:
    """Otherwise every component of a running cluster would be restarted."""
    assert write_flags({"v": 3, "a": "*,b"}) == "  --a=*,b \\\n  --v=3"
    assert quote("--a=$b") == '"--a=$$b"'

"""Roles, playbooks and the inventory's model agree on every variable."""

import json
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import ClusterSpec, prefix_of
from cpkit.paths import ansible_root
from scripts.variables import SCHEMAS, generated_files, write_files

ROOT = ansible_root()
FIELDS = ClusterSpec.model_fields
ROLES = sorted(path.parent.parent.name for path in (ROOT / "roles").glob("*/meta/argument_specs.yml"))


def read(path: str) -> dict[str, Any]:
    file = ROOT / path
    return YAML(typ="safe").load(file) or {} if file.exists() else {}


@cache
def options(role: str) -> dict[str, dict[str, Any]]:
    """Return every variable of a role, from all its entry points."""
    points = read(f"roles/{role}/meta/argument_specs.yml")["argument_specs"].values()
    return {name: option for point in points for name, option in point.get("options", {}).items()}


def test_all_roles_are_specified():
    assert sorted(path.name for path in (ROOT / "roles").iterdir() if path.is_dir()) == ROLES


def test_generated_files_are_current():
    stale = [path for path, text in generated_files().items() if not path.exists() or path.read_text() != text]
    assert stale == [], "run: make generate"


@pytest.mark.parametrize("name", [name for name in FIELDS if prefix_of(name) not in {"cluster", "backup"}])
def test_a_variable_belongs_to_the_role_that_its_prefix_names(name):
    role, schema = prefix_of(name), SCHEMAS[name]
    assert read(f"roles/{role}/defaults/main.yml")[name] == schema["default"]
    assert (options(role)[name]["default"], options(role)[name]["description"]) == (
        schema["default"],
        schema["description"],
    )
    assert options(role)[name].get("choices") == schema.get("enum")


def test_generation_restores_variables_and_keeps_role_parameters(tmp_path):
    for name in ("roles", "playbooks/group_vars", "inventories/example"):
        shutil.copytree(ROOT / name, tmp_path / name)
    defaults, specs = tmp_path / "roles/etcd/defaults/main.yml", tmp_path / "roles/etcd/meta/argument_specs.yml"
    defaults.write_text(defaults.read_text() + "# A comment.\netcd_parameter: 1\n")
    specs.write_text(specs.read_text() + "  other:\n    options:\n      etcd_parameter: {type: int}\n")
    expected = {path: path.read_text() for path in (defaults, specs, tmp_path / "roles/pki/defaults/main.yml")}
    for path in defaults, specs:
        path.write_text(path.read_text().replace("/var/lib/etcd", "/edited"))
    shutil.rmtree(tmp_path / "roles/pki/defaults")
    write_files(tmp_path)
    assert {path: path.read_text() for path in expected} == expected


@pytest.mark.parametrize("role", ROLES)
def test_a_role_has_no_setting_that_an_inventory_would_refuse(role: str) -> None:
    unknown = {name for name in options(role) if name not in FIELDS and name != "node_address"}
    settable = any(prefix_of(name) == role for name in FIELDS)
    # Roles without any variable of the inventory take parameters from plays alone, under their own prefix.
    assert unknown == set() if settable else all(name.startswith(f"{role}_") for name in unknown)


@pytest.mark.parametrize("role", ROLES)
def test_defaults_are_specified_and_internals_are_marked(role: str) -> None:
    defaults = read(f"roles/{role}/defaults/main.yml")
    assert set(defaults) <= set(options(role))
    for name, value in defaults.items():
        if "{{" not in str(value):
            assert options(role)[name].get("default", value) == value
    for file in (ROOT / "roles" / role / "vars").glob("*.yml"):
        assert all(name.startswith(f"{role}__") for name in read(str(file.relative_to(ROOT)))), file


def test_the_playbooks_have_the_defaults_that_roles_receive():
    variables = read("playbooks/group_vars/all.yml")
    defaults = {name: value for name, value in variables.items() if "__" not in name and name != "node_address"}
    spec = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1").model_dump(
        mode="json", exclude={"cluster_name", "cluster_endpoint"}
    )
    assert defaults == {name: value for name, value in spec.items() if name.startswith("cluster_")}


@pytest.mark.parametrize("minor", ["", "1.35.4", "1.37.2"])
def test_playbooks_and_cpkit_derive_the_same_values(tmp_path: Path, minor: str) -> None:
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "hosts.yml").write_text(
        "all: {children: {control_plane: {hosts: {b: {ansible_host: 192.0.2.2}, a: {ansible_host: x, node_address: "
        "192.0.2.1}, c: {ansible_host: 192.0.2.3}}}}}\n"
    )
    version = f"cluster_kubernetes_version: {minor}\n" if minor else ""
    (tmp_path / "group_vars" / "all.yml").write_text(
        f"cluster_name: prod\ncluster_endpoint: api.example.org:443\ncluster_service_cidr: 10.7.0.0/16\n{version}"
    )
    cluster = load_inventory(tmp_path)
    names = ("kubernetes", "etcd", "endpoint_host", "endpoint_port", "service_address", "initial_cluster")
    derived = derived_values(tmp_path, *names)
    assert derived == {
        "kubernetes": str(cluster.spec.kubernetes),
        "etcd": str(cluster.spec.etcd),
        "endpoint_host": cluster.endpoint.host,
        "endpoint_port": str(cluster.endpoint.port),
        "service_address": cluster.service_address,
        "initial_cluster": "a=https://192.0.2.1:2380,b=https://192.0.2.2:2380,c=https://192.0.2.3:2380",
    }


def derived_values(inventory: Path, *names: str) -> dict[str, Any]:
    """Return the values of `cluster__` variables in a play on node a."""
    message = "{" + ", ".join(f"'{name}': cluster__{name}" for name in names) + "}"
    words = ["ansible", "a", "-i", str(inventory), "--playbook-dir", str(ROOT / "playbooks"), "--one-line"]
    done = subprocess.run(
        [str(Path(sys.executable).with_name(words[0])), *words[1:], "-m", "debug", "-a", f"msg={{{{ {message} }}}}"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=os.environ | {"ANSIBLE_CONFIG": str(ROOT / "playbooks" / "ansible.cfg"), "ANSIBLE_NOCOLOR": "1"},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    answer: dict[str, Any] = json.loads(done.stdout.partition("=>")[2])["msg"]
    return answer

"""What role containerd writes for registries and their mirrors."""

import tomllib
from typing import Any

from jinja2 import Environment
from ruamel.yaml import YAML

from cpkit.paths import ansible_root

TEMPLATE = ansible_root() / "roles" / "containerd" / "templates" / "registries.yml.j2"
ROOT = "/etc/containerd/certs.d"
PULL = ["pull", "resolve"]


def render(mirrors: dict[str, str], cas: dict[str, str], there: list[str], *logins: str) -> dict[str, dict[str, Any]]:
    template = Environment(trim_blocks=True, autoescape=False).from_string(TEMPLATE.read_text())  # noqa: S701 - no HTML
    variables = {"containerd_registry_mirrors": mirrors, "containerd_registry_cas": cas}
    text = template.render(variables, containerd_registry_logins=logins, host_facts={"registry_files": there})
    return {file["path"].removeprefix(f"{ROOT}/"): file for file in YAML(typ="safe").load(text)}


def test_each_registry_has_a_file_that_containerd_reads() -> None:
    mirrors = {"docker.io": "https://mirror.example.org", "ghcr.io": "https://harbor.example.org/v2/ghcr"}
    hosts = {path: tomllib.loads(file["content"])["host"] for path, file in render(mirrors, {}, []).items()}
    assert hosts == {
        "docker.io/hosts.toml": {mirrors["docker.io"]: {"capabilities": PULL, "override_path": False}},
        "ghcr.io/hosts.toml": {mirrors["ghcr.io"]: {"capabilities": PULL, "override_path": True}},
    }


def test_a_ca_is_trusted_for_its_own_host_alone() -> None:
    files = render({"docker.io": "https://harbor.example.org/v2/hub"}, {"harbor.example.org": "one\ntwo\n"}, [])
    ca = f"{ROOT}/harbor.example.org/cpkit-ca.crt"
    assert files["harbor.example.org/cpkit-ca.crt"]["content"].endswith("\none\ntwo\n")
    assert tomllib.loads(files["harbor.example.org/hosts.toml"]["content"]) == {"ca": ca}
    assert tomllib.loads(files["docker.io/hosts.toml"]["content"]) == {
        "host": {"https://harbor.example.org/v2/hub": {"capabilities": PULL, "override_path": True, "ca": ca}}
    }


def test_files_of_registries_that_are_no_longer_named_go() -> None:
    there = [f"{ROOT}/docker.io/hosts.toml", f"{ROOT}/ghcr.io/hosts.toml", "/etc/cpkit/registry-logins.json"]
    files = render({"docker.io": "https://mirror.example.org"}, {}, there)
    assert [path for path, file in files.items() if file.get("absent")] == ["ghcr.io/hosts.toml"]


def test_the_login_of_a_mirror_is_shown_to_no_other_host() -> None:
    files = render({"docker.io": "https://harbor.example.org/v2/hub"}, {}, [], "harbor.example.org")
    assert tomllib.loads(files["docker.io/hosts.toml"]["content"]) == {
        "server": "https://harbor.example.org/v2/hub",
        "capabilities": PULL,
        "override_path": True,
    }

"""No message shows a secret, wherever it was written by mistake."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from cpkit.cli.app import main

HOSTS = "all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}}\n"
VARIABLES = "cluster_name: prod\ncluster_endpoint: 192.0.2.11\n"
SECRET = "73155512"
AGE_KEY = f"AGE-SECRET-KEY-1QQ{SECRET}"
PEM = f"-----BEGIN OPENSSH PRIVATE KEY-----\n{SECRET}\n-----END OPENSSH PRIVATE KEY-----\n"


Refusal = Callable[..., None]


@pytest.fixture
def inventory(tmp_path: Path) -> Path:
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars" / "all.yml").write_text(VARIABLES)
    (tmp_path / "hosts.yml").write_text(HOSTS)
    return tmp_path


@pytest.fixture
def check_refusal(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Refusal:
    """Return a function that runs a command, which must be refused without the secret."""

    def check(*words: str, named: str) -> None:
        monkeypatch.setattr(sys, "argv", ["cpkit", *words])
        with pytest.raises(SystemExit) as ended:
            main()
        printed = "".join(capfd.readouterr())
        assert ended.value.code == 2, printed
        assert named in printed
        assert SECRET not in printed

    return check


@pytest.mark.parametrize(
    "line",
    [
        f"ansible_become_password: {SECRET}",
        f"ansible_become_pass: [{SECRET}]",
        f"ansible_become_password: !{SECRET}",
        f"ansible_become_password: !!int x{SECRET}",
        f"ansible_port: x{SECRET}",
        f"kube_apiserver_extra_args: {{oidc-client-secret: {SECRET}}}",
        f"kube_apiserver_extra_args: --oidc-client-secret={SECRET}",
        f"kube_apiserver_extra_args: {{--oidc-client-secret={SECRET}: ''}}",
        f"kubelet_config: {SECRET}",
        f"backup_recipients: {AGE_KEY}",
        f"backup_recipients: [{AGE_KEY.lower()}]",
        f"backup_recipients: [{PEM!r}]",
        f"backup_store: admin:{SECRET}@nas.example.org:/srv",
        f"backup_store: s4://backups?secret={SECRET}",
        f"artifacts_source: ['https://admin:{SECRET}@mirror.example.org']",
        f"containerd_registry_logins: {{docker.io: {{user: admin, password: '{SECRET}'}}}}",
        f"containerd_registry_mirrors: {{docker.io: 'https://admin:{SECRET}@mirror.example.org'}}",
    ],
)
def test_a_refused_variable(inventory: Path, check_refusal: Refusal, line: str) -> None:
    (inventory / "group_vars" / "all.yml").write_text(f"{VARIABLES}{line}\n")
    check_refusal("preflight", "-i", str(inventory), named="all.yml")


def test_variables_written_as_in_an_ini_file(inventory: Path, check_refusal: Refusal) -> None:
    text = HOSTS.replace("{ansible_host: 192.0.2.11}", f"ansible_host=192.0.2.11 ansible_become_pass={SECRET}")
    (inventory / "hosts.yml").write_text(text)
    check_refusal("health", "-i", str(inventory), named="hosts.yml:1")


@pytest.mark.parametrize(
    "key", [AGE_KEY, f" {AGE_KEY.lower()} ", f"AGE-PLUGIN-YUBIKEY-1QQ{SECRET}", PEM, f"QQ{SECRET}"]
)
def test_a_private_key_instead_of_a_recipient(inventory: Path, check_refusal: Refusal, key: str) -> None:
    words = ("backup", "etcd", "-i", str(inventory), "--store", str(inventory / "store"), "--recipient", key)
    check_refusal(*words, named="recipient")


@pytest.mark.parametrize("key", [AGE_KEY, AGE_KEY.lower(), PEM])
def test_a_private_key_instead_of_a_path(inventory: Path, check_refusal: Refusal, key: str) -> None:
    words = ("backup", "etcd", "-i", str(inventory), "--store", str(inventory / "store"), "--recipients-file", key)
    check_refusal(*words, named="Error: ")
    check_refusal("health", "-i", key, named="cannot find the inventory")


def test_a_mistyped_url_of_a_mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check_refusal: Refusal) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    source = f"htps://admin:{SECRET}@mirror.example.org"
    check_refusal("artifacts", "fetch", "--source", source, named="does not exist")

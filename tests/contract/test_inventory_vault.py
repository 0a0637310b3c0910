"""What users have encrypted with ansible-vault is opened as their own Ansible opens it, and shown nowhere."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

HOSTS = "all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}}\n"
BIN = Path(sys.executable).parent


@pytest.fixture
def home(empty_home: Path) -> Path:
    (empty_home / "password").write_text("of the vault\n")
    (empty_home / "prod" / "group_vars" / "all").mkdir(parents=True)
    (empty_home / "prod" / "hosts.yml").write_text(HOSTS)
    return empty_home


def run(home: Path, program: str, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("ANSIBLE_")}
    return subprocess.run(
        [str(BIN / program), *words], cwd=home, env=kept | variables, capture_output=True, text=True, check=False
    )


def encrypt(home: Path) -> None:
    """Write a value that is encrypted, a template with it, and a file that is encrypted as a whole."""
    vaulted = run(home, "ansible-vault", "encrypt_string", "--vault-id=prod@password", "hunter2", "--name=x_token")
    (home / "prod/group_vars/all/10.yml").write_text(
        "cluster_name: prod\ncluster_endpoint: api.example.org\n"
        f"artifacts_source: 'https://mirror.example.org/{{{{ x_token }}}}/files'\n{vaulted.stdout}\n"
    )
    whole = home / "prod/group_vars/all/20.yml"
    whole.write_text("ansible_become_password: hunter3\nansible_user: hunter4\n")
    done = run(home, "ansible-vault", "encrypt", "--vault-id=prod@password", str(whole))
    assert done.returncode == 0, done.stderr


def test_the_users_own_settings_open_a_vault(home: Path) -> None:
    encrypt(home)
    (home / "ansible.cfg").write_text("[defaults]\nvault_identity_list = prod@password\n")
    for variables in ({"ANSIBLE_VAULT_PASSWORD_FILE": "password"}, {}):
        done = run(home, "cpkit", "inventory", "-i", "./prod", "-o", "json", **variables)
        assert done.returncode == 0, done.stderr
        assert "https://mirror.example.org/********/files" in done.stdout
        assert "hunter" not in done.stdout + done.stderr


def test_without_a_password_one_message_says_what_to_do(home: Path) -> None:
    encrypt(home)
    done = run(home, "cpkit", "inventory", "-i", "./prod")
    assert done.returncode == 2
    assert done.stderr.count("ANSIBLE_VAULT_PASSWORD_FILE") == 1


def test_an_encrypted_value_is_not_in_a_message(home: Path) -> None:
    encrypt(home)
    with (home / "prod/group_vars/all/10.yml").open("a") as file:
        file.write("cluster_dns_domain: '{{ x_token }} {{ x_token }}'\n")
    done = run(home, "cpkit", "inventory", "-i", "./prod", ANSIBLE_VAULT_PASSWORD_FILE="password")
    assert "'******** ********' is not a valid DNS name" in done.stderr

"""Fixtures that several modules share."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from cpkit.paths import ansible_root

# Ansible reads its settings only on its first import, and some tests import it directly.
os.environ["ANSIBLE_CONFIG"] = str(ansible_root() / "playbooks" / "ansible.cfg")
os.environ["ANSIBLE_INVENTORY_UNPARSED_FAILED"] = "true"

from cpkit.etcd.client import MemberClient
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum
from tests.contract.sshd import Sshd, home_of, sshd, use_home


@pytest.fixture(scope="session", autouse=True)
def _ctrl_c() -> None:
    """Restore the SIGINT handler, because a shell's background jobs ignore the signal."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def narrow_umask() -> Iterator[None]:
    """Use the strict umask of a hardened host."""
    before = os.umask(0o077)
    yield
    os.umask(before)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdMember]:
    with local_etcd(etcd_binary(), tmp_path_factory.mktemp("etcd")) as local:
        local.add_peer("cp1")
        member = local.start("cp1")
        wait_for_quorum(member)
        yield member


@pytest.fixture(scope="module")
def client(member: EtcdMember) -> Iterator[MemberClient]:
    with member.client(timeout=20) as client:
        yield client


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    """An SFTP server. Its root contains a home directory with the SSH settings to reach it."""
    with sshd(tmp_path_factory.mktemp("sshd"), more="Subsystem sftp internal-sftp\n") as server:
        home_of(server)
        yield server


@pytest.fixture
def empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set an empty home directory, without an SSH agent."""
    use_home(tmp_path, monkeypatch)
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / ".ssh").mkdir(mode=0o700)
    return tmp_path


@pytest.fixture
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use an empty state directory and no default inventory; return cpkit's directory within it."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("CPKIT_INVENTORY", raising=False)
    return tmp_path / "cpkit"


@pytest.fixture
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path

"""Log in to a real sshd: host keys, client keys, agents, jump hosts, and every error."""

import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cpkit.errors import Unreachable
from cpkit.ssh import AuthenticationFailed, HostKeyChanged, HostKeyUnknown, connect
from tests.contract.processes import free_port
from tests.contract.sshd import Sshd, keygen, sshd


@pytest.fixture
def bastion(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with sshd(tmp_path_factory.mktemp("bastion")) as server:
        yield server


@pytest.fixture(autouse=True)
def home(empty_home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Keep the user's own SSH settings out of the tests, and what other tests were refused."""
    monkeypatch.setattr("cpkit.ssh._REFUSED", {})
    return empty_home


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    path = tmp_path / "agent.sock"
    process = subprocess.Popen(["ssh-agent", "-D", "-a", path], stdout=subprocess.DEVNULL)
    monkeypatch.setenv("SSH_AUTH_SOCK", str(path))
    while not path.exists():
        time.sleep(0.01)
    yield
    process.terminate()
    process.wait(5)


def can_log_in(server: Sshd, **changes: object) -> bool:
    with connect(server.node(**changes)) as connection:
        return connection.run(["echo", "hello"], timeout=5).stdout == b"hello\n"


def test_a_closed_port_and_an_unknown_host_are_unreachable(server: Sshd) -> None:
    with pytest.raises(Unreachable, match=r"cp1: SSH to 127\.0\.0\.1:\d+ failed: .*refused") as caught:
        connect(server.node(port=free_port()))
    assert "ansible_port" in caught.value.hint
    with pytest.raises(Unreachable, match=r"cp1: SSH to nowhere\.invalid:\d+ failed: .*not known"):
        connect(server.node(host="nowhere.invalid"))


@pytest.mark.parametrize(("banner", "reason"), [(b"", "no response"), (b"HTTP/1.1 400\r\n\r\n\0", "banner")])
def test_a_server_that_is_not_sshd_is_unreachable(server: Sshd, banner: bytes, reason: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer() -> None:
            peer, _ = listener.accept()
            with peer:
                peer.sendall(banner)
                while peer.recv(4096):
                    pass

        threading.Thread(target=answer, daemon=True).start()
        with pytest.raises(Unreachable, match=reason):
            connect(server.node(port=listener.getsockname()[1]), timeout=0.6)


def test_an_unknown_host_key_is_refused_until_it_is_pinned(server: Sshd, tmp_path: Path) -> None:
    pinned = tmp_path / "pinned"
    with pytest.raises(HostKeyUnknown) as caught:
        connect(server.node(known_hosts=pinned))
    printed = subprocess.run(
        ["ssh-keygen", "-lf", server.root / "host.pub"], capture_output=True, text=True, check=True
    )
    assert printed.stdout.split()[1] in caught.value.message
    command = caught.value.hint.partition("add it: ")[2]
    subprocess.run(["sh", "-c", command], check=True, stderr=subprocess.DEVNULL)
    assert can_log_in(server, known_hosts=pinned)


def test_hashed_names_in_known_hosts_are_found(server: Sshd, tmp_path: Path) -> None:
    pinned = server.pin(tmp_path / "pinned")
    subprocess.run(["ssh-keygen", "-q", "-H", "-f", pinned], check=True, capture_output=True)
    assert "127.0.0.1" not in pinned.read_text()
    assert can_log_in(server, known_hosts=pinned)


def test_a_changed_host_key_is_refused_until_the_old_one_is_removed(server: Sshd, tmp_path: Path) -> None:
    pinned, other = tmp_path / "pinned", keygen(tmp_path / "other").with_suffix(".pub").read_text()
    pinned.write_text(f"[127.0.0.1]:{server.port} {other}")
    with pytest.raises(HostKeyChanged, match="has changed") as caught:
        connect(server.node(known_hosts=pinned))
    command = caught.value.hint.partition("remove the old key: ")[2]
    subprocess.run(["sh", "-c", command], check=True, capture_output=True)
    with pytest.raises(HostKeyUnknown):
        connect(server.node(known_hosts=pinned))


def test_a_revoked_host_key_is_refused(server: Sshd, tmp_path: Path) -> None:
    pinned = server.pin(tmp_path / "pinned")
    pinned.write_text(f"{pinned.read_text()}@revoked * {server.host_key}\n")
    with pytest.raises(HostKeyChanged, match="marked as revoked"):
        connect(server.node(known_hosts=pinned))


def test_a_key_that_the_server_rejects_is_named(server: Sshd, tmp_path: Path) -> None:
    unauthorized = keygen(tmp_path / "unauthorized")
    with pytest.raises(AuthenticationFailed) as caught:
        connect(server.node(key_file=unauthorized))
    assert server.node().ssh.user in caught.value.message
    assert f"(keys tried: {unauthorized})" in caught.value.message
    assert "ssh-copy-id" in caught.value.hint


def test_a_server_that_rejects_the_key_is_not_asked_again_and_again(
    server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, before = server.node(key_file=keygen(tmp_path / "unauthorized")), server.log.count("authenticating user")

    def attempts() -> int:
        for _ in range(3):
            with pytest.raises(AuthenticationFailed, match="unauthorized"):
                connect(node)
        return server.log.count("authenticating user") - before

    assert attempts() == 1
    monkeypatch.setattr("cpkit.ssh.REJECTED_FOR", 0)
    assert attempts() == 4


def test_a_server_that_has_locked_us_out_is_left_alone(server: Sshd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        asked: list[int] = []

        def refuse() -> None:
            with suppress(OSError):  # closed at the end
                while True:
                    peer, (_, port) = listener.accept()
                    asked.append(port)
                    with peer:
                        peer.sendall(b"Not allowed at this time\r\n")
                        peer.recv(4096)

        threading.Thread(target=refuse, daemon=True).start()
        with pytest.raises(Unreachable, match="blocking this address") as caught:
            connect(server.node(port=listener.getsockname()[1]))
    assert "PerSourcePenalties" in caught.value.hint
    assert len(asked) == 1


def test_a_login_without_any_key_is_refused(server: Sshd) -> None:
    with pytest.raises(AuthenticationFailed, match="keys tried: none found"):
        connect(server.node(key_file=None))


def test_key_files_that_cannot_be_used_are_named(server: Sshd, tmp_path: Path) -> None:
    with pytest.raises(AuthenticationFailed, match=r"absent: .*No such file"):
        connect(server.node(key_file=tmp_path / "absent"))
    with pytest.raises(AuthenticationFailed, match="Is a directory"):
        connect(server.node(key_file=tmp_path))
    (tmp_path / "text").write_text("hello\n")
    with pytest.raises(AuthenticationFailed, match="/text: "):
        connect(server.node(key_file=tmp_path / "text"))


@pytest.fixture
def encrypted(server: Sshd, tmp_path: Path) -> Path:
    """The key that the server accepts, with a password."""
    key = Path(shutil.copy(server.key, tmp_path / "locked"))
    subprocess.run(["ssh-keygen", "-q", "-p", "-N", "secret", "-f", key], check=True, capture_output=True)
    return key


def test_the_hint_for_an_encrypted_key_is_an_agent(server: Sshd, encrypted: Path) -> None:
    with pytest.raises(AuthenticationFailed, match="locked: accepted, but protected") as caught:
        connect(server.node(key_file=encrypted))
    assert "ssh-add" in caught.value.hint


@pytest.mark.usefixtures("agent")
def test_an_agent_replaces_an_encrypted_key_file(server: Sshd, encrypted: Path) -> None:
    subprocess.run(["ssh-add", "-q", server.key], check=True)
    assert can_log_in(server, key_file=encrypted)


@pytest.mark.usefixtures("agent")
def test_an_agent_suffices_without_a_key_file(server: Sshd) -> None:
    subprocess.run(["ssh-add", "-q", server.key], check=True)
    assert can_log_in(server, key_file=None)


def test_ssh_config_adds_what_the_inventory_leaves_out(server: Sshd, home: Path) -> None:
    (home / ".ssh/config").write_text(
        f"Host machine\n  HostName 127.0.0.1\n  Port {server.port}\n  IdentityFile {server.key}\n"
        f"  User {server.node().ssh.user}\n"
    )
    server.pin(home / ".ssh/known_hosts")
    assert can_log_in(server, host="machine", port=22, user="", key_file=None, known_hosts=None)


def test_jump_hosts_are_used_in_order(server: Sshd, bastion: Sshd, home: Path) -> None:
    (home / ".ssh/config").write_text(
        f"Host 127.0.0.1\n  IdentityFile {bastion.key}\nHost localhost\n  IdentityFile {server.key}\n"
    )
    bastion.pin(home / ".ssh/known_hosts")
    server.pin(home / ".ssh/known_hosts", "localhost")
    with connect(server.node(proxy_jump=f"127.0.0.1:{bastion.port},localhost:{server.port}")) as connection:
        client = connection.run(["sh", "-c", "echo $SSH_CONNECTION; echo $PPID"], timeout=5).stdout.split()
        assert int(client[3]) == server.port
        assert len(bastion.sessions()) >= 1
        with connection.tunnel(server.port) as address, socket.create_connection(address, timeout=5) as sock:
            assert sock.recv(4) == b"SSH-"


def test_a_failure_at_a_jump_host_names_it(server: Sshd, bastion: Sshd, home: Path) -> None:
    jump = f"127.0.0.1:{bastion.port}"
    with pytest.raises(HostKeyUnknown, match=f"cp1: the host key of {jump}"):
        connect(server.node(proxy_jump=jump))
    (home / ".ssh/config").write_text(f"Host 127.0.0.1\n  IdentityFile {bastion.key}\n")
    bastion.pin(home / ".ssh/known_hosts")
    with pytest.raises(Unreachable, match=r"cp1: SSH to 127\.0\.0\.1:\d+ failed: the jump host cannot forward"):
        connect(server.node(proxy_jump=jump, port=free_port()))


def test_a_failed_connection_leaves_nothing_open(server: Sshd, tmp_path: Path) -> None:
    def sockets() -> int:
        descriptors = Path("/proc/self/fd").iterdir()
        return sum(str(fd.readlink()).startswith("socket") for fd in descriptors if fd.is_symlink())

    connect(server.node()).close()
    before = sockets()
    for _ in range(3):
        with pytest.raises(HostKeyUnknown):
            connect(server.node(known_hosts=tmp_path / "none"))
    assert sockets() <= before

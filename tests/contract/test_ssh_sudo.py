"""Become root with the machine's real sudo.

The server runs in a mount namespace of its own, over copies of /etc/passwd, /etc/shadow and sudo's rules: users with
every kind of rule exist there and nowhere else.
"""

import json
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cpkit import ansible
from cpkit.errors import CpkitError
from cpkit.ssh import Connection, SudoRefused, connect, read_files
from tests.contract.sshd import Sshd, sshd

PASSWORD = "correct horse"
RULES = {
    "trusted": "NOPASSWD: ALL",
    "asked": "ALL",
    "mixed": "ALL, NOPASSWD: /usr/bin/cat",
    "nobody-special": "",
    "seated": "NOPASSWD: ALL",
}

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a mount namespace with users of its own")


@pytest.fixture(scope="module")
def server() -> Iterator[Sshd]:
    if shutil.which("sudo") is None:
        pytest.fail("sudo is missing; install it: apt-get install sudo")
    # Not under pytest's own directory, which only its user may enter: the users must reach their authorized_keys.
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)
        binds = " && ".join(
            f"mount --bind {shlex.quote(str(replacement))} {path}" for path, replacement in _mounts(root).items()
        )
        with sshd(root, prefix=("unshare", "--mount", "sh", "-c", f'{binds} && exec "$@"', "sh")) as server:
            yield server


def _mounts(root: Path) -> dict[str, Path]:
    """Return the files to mount over the machine's own, by path: copies with the users and rules added."""
    argv = ["openssl", "passwd", "-6", "-stdin"]
    hashed = subprocess.run(argv, input=PASSWORD, capture_output=True, text=True, check=True).stdout.strip()
    passwd = "".join(f"{user}:x:{54000 + n}:65534::/:/bin/sh\n" for n, user in enumerate(RULES))
    shadow = "".join(f"{user}:{hashed}:19000:0:99999:7:::\n" for user in RULES)
    sudoers = "".join(f"{user} ALL=(ALL) {rule}\n" for user, rule in RULES.items() if rule)
    sudoers += "Defaults:seated requiretty\n"
    contents = {
        "/etc/passwd": (Path("/etc/passwd").read_text() + passwd, 0o644),
        "/etc/shadow": (Path("/etc/shadow").read_text() + shadow, 0o600),
        "/etc/sudoers": (sudoers, 0o440),
        # Without the pause that follows a wrong password.
        "/etc/pam.d/sudo": ("auth required pam_unix.so nodelay\naccount required pam_unix.so\n", 0o644),
    }
    mounts = {}
    for target, (content, mode) in contents.items():
        mounts[target] = root / Path(target).name
        mounts[target].write_text(content)
        mounts[target].chmod(mode)
    return mounts


def connect_as(server: Sshd, name: str, password: str = "") -> Connection:
    return connect(server.node(user=name, become_password=password))


def test_without_sudo_commands_run_as_the_user(server: Sshd) -> None:
    with connect_as(server, "trusted") as connection:
        assert connection.run(["id", "-un"], timeout=5).stdout == b"trusted\n"
    with connect(server.node(user="trusted", become=False)) as connection:
        assert connection.run(["id", "-un"], sudo=True, timeout=5).stdout == b"trusted\n"


@pytest.mark.parametrize(("name", "password"), [("trusted", ""), ("trusted", PASSWORD), ("asked", PASSWORD)])
def test_sudo_passes_on_input_output_and_exit_code(server: Sshd, name: str, password: str) -> None:
    with connect_as(server, name, password) as connection:
        for _ in range(2):
            done = connection.run(["sh", "-c", "id -un; cat; exit 3"], stdin=b"input", sudo=True, timeout=5)
            assert (done.rc, done.stdout, done.stderr) == (3, b"root\ninput", b"")


# The machine's own sudo, but with the prompt of sudo-rs, which puts the one that it is given into another.
SUDO_RS = """#!/bin/sh
[ "$3" = -p ] || exit 1
prompt=$4
shift 4
exec sudo -H -S -p "[sudo: $prompt] Password: " "$@"
"""
BUSY = '#!/bin/sh\nsleep 14\nexec sudo "$@"\n'  # Ansible by itself gives up after 12 seconds


@pytest.mark.parametrize("program", ["sudo", "sudo-rs", "busy"])
def test_ansible_becomes_root_whichever_sudo_asks(server: Sshd, tmp_path: Path, program: str) -> None:
    for name, script in {"sudo-rs": SUDO_RS, "busy": BUSY}.items():
        (server.root / name).write_text(script)
        (server.root / name).chmod(0o755)
    node = server.node(user="asked")
    variables = {
        "cluster_name": "test",
        "cluster_endpoint": "192.0.2.100",
        "ansible_port": server.port,
        "ansible_user": "asked",
        "ansible_ssh_private_key_file": str(server.key),
        "ansible_ssh_common_args": shlex.join(node.ssh.options),
        "ansible_become_exe": program if program == "sudo" else str(server.root / program),
    }
    group = {"vars": variables, "hosts": {"cp1": {"ansible_host": node.address}}}
    (tmp_path / "hosts.yml").write_text(json.dumps({"control_plane": group}))
    task = {"ansible.builtin.command": "id -un", "register": "who", "failed_when": "who.stdout != 'root'"}
    (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "all", "become": True, "tasks": [task]}]))
    play = ansible.Play(str(tmp_path / "play.yml"), tmp_path / "hosts.yml", become_password=PASSWORD)
    outcome = ansible.run(play, log=tmp_path / "log", on_event=lambda _: None)
    assert outcome.code == 0, (tmp_path / "log").read_text()


def test_files_of_root_can_be_read(server: Sshd) -> None:
    with connect_as(server, "asked", PASSWORD) as connection:
        read = read_files(connection, ["/etc/sudoers"], timeout=30)
        assert read == {"/etc/sudoers": (server.root / "sudoers").read_bytes()}
        with pytest.raises(CpkitError, match=r"cp1: cannot read files: .*absent: .*No such file"):
            read_files(connection, ["/absent"], timeout=30)


@pytest.mark.parametrize("name", ["trusted", "mixed"])
def test_a_password_that_sudo_does_not_ask_for_never_becomes_input(server: Sshd, name: str) -> None:
    with connect_as(server, name, PASSWORD) as connection:
        connection.run(["cat"], sudo=True, timeout=5)
        assert connection.run(["/usr/bin/cat"], stdin=b"input", sudo=True, timeout=5).stdout == b"input"


def test_the_password_is_in_no_argument_or_environment(server: Sshd) -> None:
    with connect_as(server, "asked", PASSWORD) as connection:
        listed = connection.run(["sh", "-c", "cat /proc/[0-9]*/cmdline /proc/self/environ"], sudo=True, timeout=5)
        assert b"sudo" in listed.stdout
        assert PASSWORD.encode() not in listed.stdout


def test_a_missing_password_is_reported_with_the_option_to_use(server: Sshd) -> None:
    with (
        connect_as(server, "asked") as connection,
        pytest.raises(SudoRefused, match="cp1: sudo failed for user asked: a password is required") as caught,
    ):
        connection.run(["true"], sudo=True, timeout=5)
    assert "--ask-become-pass" in caught.value.hint


def test_a_wrong_password_is_refused_before_the_input_is_sent(server: Sshd) -> None:
    with connect_as(server, "asked", "wrong") as connection:
        with pytest.raises(SudoRefused, match=r"sudo failed for user asked: .*incorrect") as caught:
            connection.run(["cat"], stdin=PASSWORD.encode() + b"\n", sudo=True, timeout=5)
        assert "wrong" not in f"{caught.value} {caught.value.hint}"
        assert connection.run(["true"], timeout=5).rc == 0


@pytest.mark.parametrize("password", ["", PASSWORD])
def test_a_user_without_sudo_rights_is_refused(server: Sshd, password: str) -> None:
    with connect_as(server, "nobody-special", password) as connection, pytest.raises(SudoRefused) as caught:
        connection.run(["true"], sudo=True, timeout=5)
    assert "nobody-special" in caught.value.message


def test_a_stream_can_be_the_input_of_a_command_with_sudo(server: Sshd) -> None:
    with connect_as(server, "asked", PASSWORD) as connection:
        done = connection.run(["sh", "-c", "id -u; cat"], stdin=iter([b"one ", b"", b"two"]), sudo=True, timeout=10)
    assert (done.rc, done.stdout) == (0, b"0\none two")


def test_a_command_that_fails_like_sudo_is_not_a_refusal(server: Sshd) -> None:
    with connect_as(server, "trusted") as connection:
        script = "echo 'sudo: a password is required' >&2; exit 1"
        assert connection.run(["sh", "-c", script], sudo=True, timeout=5).rc == 1


def test_sudo_that_wants_a_terminal_is_named(server: Sshd) -> None:
    with connect_as(server, "seated") as connection, pytest.raises(SudoRefused, match="must have a tty") as refused:
        connection.run(["true"], sudo=True, timeout=5)
    assert refused.value.hint == "Allow sudo without a terminal, in /etc/sudoers.d: Defaults:seated !requiretty"

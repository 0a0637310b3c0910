"""Connections to servers as careful people set them up."""

import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import pytest

from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.paths import ansible_root
from cpkit.ssh import Connection, HostKeyUnknown, connect, fan_out
from tests.contract.sshd import Sshd, keygen, sshd

T = TypeVar("T")
CAREFUL = "DisableForwarding yes\nAllowTcpForwarding no\nMaxSessions 2\nMaxAuthTries 3\n"


@pytest.fixture(scope="module")
def careful(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with sshd(tmp_path_factory.mktemp("careful"), more=CAREFUL) as server:
        yield server


@pytest.fixture(autouse=True)
def home(empty_home: Path) -> Path:
    return empty_home


def wait_until(condition: Callable[[], T | None]) -> T:
    end = time.monotonic() + 20
    while not (result := condition()):
        assert time.monotonic() < end
        time.sleep(0.01)
    return result


@pytest.fixture
def far() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        yield listener


def through(connection: Connection, far: socket.socket) -> tuple[socket.socket, socket.socket]:
    """Both ends of a connection through a tunnel."""
    with connection.tunnel(far.getsockname()[1]) as address:
        near = socket.create_connection(address, timeout=20)
        there, _ = far.accept()
    there.settimeout(20)
    return near, there


def test_ports_are_reached_where_sshd_forwards_none(careful: Sshd, far: socket.socket) -> None:
    with connect(careful.node()) as connection:
        near, there = through(connection, far)
        with near, there:
            near.sendall(b"question")
            near.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: there.recv(99), b"")) == b"question"
            there.sendall(b"answer")
            there.close()
            assert b"".join(iter(lambda: near.recv(99), b"")) == b"answer"


def test_more_connections_than_sessions_are_allowed(careful: Sshd, far: socket.socket) -> None:
    with connect(careful.node()) as connection, ThreadPoolExecutor(5) as pool:
        pairs = list(pool.map(lambda _: through(connection, far), range(5)))
        for _, there in pairs:
            there.sendall(b"x" + there.getpeername()[1].to_bytes(2))
            there.close()
        assert len({near.recv(3) for near, _ in pairs}) == 5
        assert connection.run(["true"], timeout=20).rc == 0


def test_a_relay_ends_with_its_connection(careful: Sshd, far: socket.socket) -> None:
    with connect(careful.node()) as connection:
        near, there = through(connection, far)
        assert careful.commands("create_connection")
    with near, there:
        assert near.recv(1) == b""
        wait_until(lambda: not careful.commands("create_connection"))


def test_a_big_stream_arrives_whole(careful: Sshd, far: socket.socket) -> None:
    size, block = 200 << 20, bytes(1 << 20)
    with connect(careful.node()) as connection:
        near, there = through(connection, far)

        def send() -> None:
            with there:
                for _ in range(size >> 20):
                    there.sendall(block)

        threading.Thread(target=send, daemon=True).start()
        received = 0
        with near:
            while data := near.recv(1 << 20):
                received += len(data)
        assert received == size


def test_the_named_key_goes_before_those_of_an_agent(
    careful: Sshd, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = home / "agent.sock"
    agent = subprocess.Popen(["ssh-agent", "-D", "-a", path], stdout=subprocess.DEVNULL)
    try:
        wait_until(path.exists)
        monkeypatch.setenv("SSH_AUTH_SOCK", str(path))
        others = [keygen(home / f"other{n}") for n in range(6)]
        subprocess.run(["ssh-add", "-q", *others, careful.key], check=True)
        connect(careful.node()).close()
        # Without a key in the inventory, ssh's own configuration names it, and may name another agent, too.
        (home / ".ssh/config").write_text(f"IdentityAgent {path}\nIdentitiesOnly yes\nIdentityFile {careful.key}.pub\n")
        monkeypatch.setenv("SSH_AUTH_SOCK", "/nowhere")
        connect(careful.node(key_file=None)).close()
    finally:
        agent.terminate()
        agent.wait(10)


def test_settings_for_people_at_a_terminal_do_no_harm(careful: Sshd, home: Path) -> None:
    (home / ".ssh/config").write_text("RemoteCommand tmux\nRequestTTY force\nLogLevel QUIET\nControlPath none\n")
    with connect(careful.node()) as connection:
        assert connection.run(["cat"], stdin=b"one\n~.\ntwo\n", timeout=20).stdout == b"one\n~.\ntwo\n"


def test_any_line_of_known_hosts_may_fit(careful: Sshd, tmp_path: Path) -> None:
    old = " ".join(keygen(tmp_path / "old").with_suffix(".pub").read_text().split()[:2])
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(f"[127.0.0.1]:{careful.port} {old}\n[127.0.0.*]:{careful.port} {careful.host_key}\n")
    with connect(careful.node(known_hosts=known_hosts)) as connection:
        assert connection.known_as("10.0.0.1") == [f"10.0.0.1 {key}" for key in (old, careful.host_key)]


def test_host_certificates_are_accepted(tmp_path: Path) -> None:
    authority = keygen(tmp_path / "ca")
    public = " ".join(authority.with_suffix(".pub").read_text().split()[:2])
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(f"@cert-authority * {public}\n")
    (tmp_path / "sshd").mkdir()
    with sshd(tmp_path / "sshd", more=f"HostCertificate {tmp_path}/sshd/host-cert.pub\n") as server:
        with pytest.raises(HostKeyUnknown):
            connect(server.node(known_hosts=known_hosts))
        sign = ["ssh-keygen", "-qhs", f"{authority}", "-I", "host", "-n", "127.0.0.1", f"{server.root}/host.pub"]
        subprocess.run(sign, check=True, capture_output=True)
        server.process.send_signal(1)  # it reads its files again
        wait_until(lambda: server.log.count("Server listening") == 2)
        with connect(server.node(known_hosts=known_hosts)) as connection:
            assert connection.known_as("10.0.0.1") == [f"@cert-authority 10.0.0.1 {public}"]


def greeted(server: Sshd) -> socket.socket | None:
    other = socket.create_connection(("127.0.0.1", server.port))
    if other.recv(4) == b"SSH-":
        return other
    other.close()
    return None


def test_a_server_with_too_many_new_connections_is_asked_again(tmp_path: Path) -> None:
    with sshd(tmp_path, more="MaxStartups 1\nLogLevel VERBOSE\n") as server, ThreadPoolExecutor(1) as pool:
        other = wait_until(lambda: greeted(server))
        refused = server.log.count("MaxStartups")
        connected = pool.submit(connect, server.node())
        wait_until(lambda: server.log.count("MaxStartups") > refused)
        other.close()
        connected.result().close()


@pytest.fixture
def bastion(tmp_path_factory: pytest.TempPathFactory, home: Path) -> Iterator[Sshd]:
    with sshd(tmp_path_factory.mktemp("bastion")) as server:
        (home / ".ssh/config").write_text(
            f'Match host 127.0.0.1 exec "test %p = {server.port}"\n  IdentityFile {server.key}\n'
        )
        server.pin(home / ".ssh/known_hosts")
        yield server


def test_all_machines_share_one_connection_to_their_jump_host(server: Sshd, bastion: Sshd) -> None:
    ssh = replace(server.node().ssh, proxy_jump=f"127.0.0.1:{bastion.port}")
    nodes = [Node(f"wk{n}", "127.0.0.1", "worker", ssh) for n in range(24)]

    def work(node: Node) -> int:
        with connect(node, timeout=60) as connection:
            return connection.run(["true"], timeout=60).rc

    assert fan_out(nodes, work, deadline=120) == {node.name: 0 for node in nodes}
    assert bastion.log.count("Accepted publickey") == 1


def test_a_jump_host_that_is_down_is_asked_once(server: Sshd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ssh = replace(server.node().ssh, proxy_jump=f"127.0.0.1:{silent.getsockname()[1]}")
        nodes = [Node(f"wk{n}", "127.0.0.1", "worker", ssh) for n in range(10)]
        outcomes = fan_out(nodes, lambda node: connect(node, timeout=3), deadline=20)
    assert {str(error).partition(": no response")[0] for error in outcomes.values()} == {
        f"{node.name}: SSH to {ssh.proxy_jump} failed" for node in nodes
    }


def test_connections_are_used_again_until_known_hosts_changes(tmp_path: Path) -> None:
    with sshd(tmp_path) as server:
        for _ in range(3):
            connect(server.node()).close()
        assert server.log.count("Accepted publickey") == 1
        (server.root / "known_hosts").write_text("")
        with pytest.raises(HostKeyUnknown):
            connect(server.node())


def ping(folder: Path, server: Sshd, **variables: object) -> subprocess.CompletedProcess[str]:
    """Run plain ansible-playbook on a server, as the only machine of an inventory."""
    host = {"ansible_host": "127.0.0.1", "ansible_port": server.port, "ansible_ssh_private_key_file": str(server.key)}
    (folder / "hosts.yml").write_text(json.dumps({"all": {"children": {"control_plane": {"hosts": {"cp1": host}}}}}))
    (folder / "group_vars").mkdir(exist_ok=True)
    variables |= {"cluster_name": "prod", "cluster_endpoint": "api.example.org"}
    (folder / "group_vars/all.yml").write_text(json.dumps(variables | {"ansible_python_interpreter": sys.executable}))
    (folder / "play.yml").write_text("[{hosts: all, gather_facts: false, tasks: [{ansible.builtin.ping: }]}]")
    return subprocess.run(
        [Path(sys.executable).with_name("ansible-playbook"), "-i", folder / "hosts.yml", folder / "play.yml"],
        env=os.environ | {"ANSIBLE_CONFIG": str(ansible_root() / "playbooks/ansible.cfg")},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )


def test_ansible_takes_the_same_way(server: Sshd, bastion: Sshd, tmp_path: Path) -> None:
    server.node()  # pins its key
    arguments = f"-J 127.0.0.1:{bastion.port} -o UserKnownHostsFile={server.root}/known_hosts"
    for _ in range(2):
        done = ping(tmp_path, server, ansible_ssh_common_args=arguments)
        assert done.returncode == 0, done.stdout
    connect(load_inventory(tmp_path).nodes[0]).close()
    assert bastion.log.count("Accepted publickey") == 1


def test_no_variable_has_ansible_accept_an_unknown_host(server: Sshd, tmp_path: Path) -> None:
    accept = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o NoHostAuthenticationForLocalhost=yes"
    names = ("ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args")
    off = dict.fromkeys(("ansible_host_key_checking", "ansible_ssh_host_key_checking"), False)
    done = ping(tmp_path, server, **dict.fromkeys(names, accept), **off)
    assert done.returncode == 4
    assert "Host key verification failed" in done.stdout + done.stderr

"""Connection against a real sshd: commands, files, tunnels, deadlines."""

import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from cpkit.errors import Unreachable
from cpkit.inventory.cluster import Node
from cpkit.ssh import CommandTimeout, Connection, connect, fan_out
from tests.contract.processes import free_port
from tests.contract.sshd import Sshd


@pytest.fixture(scope="module")
def connection(server: Sshd) -> Iterator[Connection]:
    with connect(server.node()) as connection:
        yield connection


def test_a_command_returns_its_output_and_exit_code(connection: Connection) -> None:
    done = connection.run(["sh", "-c", "cat; echo bad >&2; exit 3"], stdin=b"in\0put", timeout=5)
    assert (done.rc, done.stdout, done.stderr) == (3, b"in\0put", b"bad\n")


def test_arguments_arrive_as_they_are(connection: Connection) -> None:
    arguments = ["a b", "", "$HOME", "'\"", ";ls", "*", "ünï\ncode"]
    done = connection.run(["printf", "%s\\0", *arguments], timeout=5)
    assert done.stdout.decode().split("\0")[:-1] == arguments


def test_all_streams_carry_much_data_at_once(connection: Connection) -> None:
    data = bytes(range(256)) * 20_000
    done = connection.run(["sh", "-c", "tee /dev/stderr"], stdin=data, timeout=20)
    assert done.stdout == data
    assert done.stderr == data


def test_input_that_a_command_does_not_read_is_no_error(connection: Connection) -> None:
    assert connection.run(["true"], stdin=b"x" * 5_000_000, timeout=10).rc == 0


def test_input_that_cannot_be_read_is_an_error(connection: Connection) -> None:
    def broken() -> Iterator[bytes]:
        yield b"half"
        raise BrokenPipeError("the store is gone")

    with pytest.raises(BrokenPipeError, match="the store is gone"):
        connection.run(["cat"], stdin=broken(), timeout=20)


def test_commands_run_in_parallel_on_one_connection(connection: Connection) -> None:
    with ThreadPoolExecutor(8) as pool:
        start = time.monotonic()
        done = list(pool.map(lambda n: connection.run(["sh", "-c", f"sleep 1; echo {n}"], timeout=20), range(8)))
    assert [row.stdout for row in done] == [f"{n}\n".encode() for n in range(8)]
    assert time.monotonic() - start < 7, "in sequence they take 8 s"


def test_a_command_that_outlives_its_timeout_is_named(server: Sshd) -> None:
    with connect(server.node()) as connection:
        start = time.monotonic()
        with pytest.raises(CommandTimeout, match=r"cp1: `sleep 30` did not finish within 0\.4 s"):
            connection.run(["sleep", "30"], timeout=0.4)
        assert time.monotonic() - start < 20
        assert connection.run(["true"], timeout=20).rc == 0


def test_requests_to_a_frozen_sshd_time_out(server: Sshd) -> None:
    with connect(server.node()) as connection, server.frozen():
        start = time.monotonic()
        with pytest.raises(CommandTimeout, match="did not finish within"):
            connection.run(["true"], stdin=b"x" * 10_000_000, timeout=0.4)
        with pytest.raises(Unreachable, match=r"SSH to 127\.0\.0\.1:\d+ failed"):
            connect(server.node(), timeout=0.4)
        assert time.monotonic() - start < 20


def test_a_lost_connection_is_an_error_and_no_exit_code(server: Sshd) -> None:
    with connect(server.node()) as connection, ThreadPoolExecutor(1) as pool:
        command = pool.submit(connection.run, ["sleep", "29.5"], timeout=20)
        while not (sessions := server.commands("29.5")):
            time.sleep(0.01)
        for pid in server.sessions():
            if pid not in sessions:
                os.kill(pid, signal.SIGKILL)
        with pytest.raises(Unreachable, match=r"SSH failed while running `sleep 29\.5`"):
            command.result()


@pytest.fixture
def echo() -> Iterator[int]:
    """A server that returns its input in capitals once the client has finished."""

    def serve(peer: socket.socket) -> None:
        with peer:
            peer.sendall(b"".join(iter(lambda: peer.recv(65536), b"")).upper())

    def accept() -> None:
        while True:
            try:
                peer, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=serve, args=(peer,), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0), backlog=50) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def ask(address: tuple[str, int], data: bytes) -> bytes:
    with socket.create_connection(address, timeout=10) as sock:
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: sock.recv(65536), b""))


def test_a_tunnel_carries_many_connections(connection: Connection, echo: int) -> None:
    with connection.tunnel(echo) as address, ThreadPoolExecutor(8) as pool:
        assert address[0] == "127.0.0.1"
        answers = pool.map(lambda n: ask(address, f"abc{n}".encode() * 50_000), range(8))
        assert list(answers) == [f"ABC{n}".encode() * 50_000 for n in range(8)]


def test_a_closed_tunnel_leaves_no_port(connection: Connection, echo: int) -> None:
    with connection.tunnel(echo) as address:
        assert ask(address, b"abc") == b"ABC"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address, timeout=1)


def test_a_tunnel_to_a_closed_port_closes_the_connection(connection: Connection) -> None:
    with connection.tunnel(free_port()) as address:
        assert ask(address, b"") == b""


def test_what_the_shells_start_files_print_is_no_answer(server: Sshd, connection: Connection, echo: int) -> None:
    greeting = server.root / "home" / ".bashrc"
    greeting.write_text("echo Welcome; echo Warning >&2\n")
    try:
        done = connection.run(["sh", "-c", "echo out; echo err >&2"], timeout=5)
        assert (done.stdout, done.stderr) == (b"out\n", b"err\n")
        with connection.tunnel(echo) as address:
            assert ask(address, b"abc") == b"ABC"
    finally:
        greeting.unlink()


def test_five_nodes_are_connected_at_once(server: Sshd) -> None:
    nodes = [Node(f"cp{n}", "127.0.0.1", "control_plane", server.node().ssh) for n in range(5)]

    def hostname(node: Node) -> bytes:
        with connect(node) as connection:
            return connection.run(["hostname"], timeout=20).stdout

    outcomes = fan_out(nodes, hostname, deadline=20)
    assert list(outcomes) == [node.name for node in nodes]
    assert len(set(outcomes.values())) == 1


def test_a_tunnel_waits_for_a_client_that_reads_late(server: Sshd) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as far,
        connect(server.node()) as opened,
        opened.tunnel(far.getsockname()[1]) as address,
        socket.create_connection(address, timeout=30) as client,
    ):
        sent = 0
        with far.accept()[0] as sender:
            while select.select([], [sender], [], 1)[1]:  # until every buffer on the way is full
                sent += sender.send(bytes(1 << 16), socket.MSG_DONTWAIT)
        assert sum(map(len, iter(lambda: client.recv(1 << 20), b""))) == sent

"""The programs that preflight runs on nodes."""

import platform
import socket
import threading
import time
from functools import partial
from pathlib import Path

import pytest

from cpkit.snapshot.agent import measure as measuring
from cpkit.snapshot.agent import preflight, system
from cpkit.snapshot.model import Measured
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import connect
from tests.contract.processes import free_port
from tests.contract.sshd import Sshd


def test_addresses_in_the_kernels_socket_table_are_parsed() -> None:
    assert preflight.socket_address("0100007F") == "127.0.0.1"
    assert preflight.socket_address("00000000000000000000000001000000") == "::1"


def test_an_unreadable_cluster_marker_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for written, name in (("", ""), ("{", "(unreadable)"), ("[]", "(unreadable)"), ('{"name": "prod"}', "prod")):
        monkeypatch.setattr(system, "read_text", lambda _, written=written: written)
        assert system.cluster_marker()["name"] == name


@pytest.mark.parametrize(
    ("sealed", "loaded", "built_in", "blocked"),
    [
        ("0", "", "nf_tables", ["overlay"]),
        ("1", "", "nf_tables", ["br_netfilter", "overlay"]),
        ("1", "br_netfilter 32768 0 -", "nf_tables", ["overlay"]),
        ("0", "", "overlay", []),
    ],
)
def test_modules_that_the_kernel_lacks_or_may_not_load_are_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, sealed: str, loaded: str, built_in: str, blocked: list[str]
) -> None:
    # As modprobe says it where the CIS Benchmark is followed.
    needs = {
        "br_netfilter": "insmod /lib/modules/6.1/kernel/net/bridge/br_netfilter.ko \n",
        "nf_tables": "builtin nf_tables\n",
        "overlay": "install /bin/false \n",
        "vxlan": "",
    }
    files = {"/proc/sys/kernel/modules_disabled": sealed, "/proc/modules": loaded}
    files[f"{tmp_path}/modules.builtin"] = f"kernel/fs/{built_in}.ko\n"
    monkeypatch.setattr(preflight, "run", lambda *argv: needs[argv[-1]])
    monkeypatch.setattr(preflight, "read_text", lambda path: files[str(path)])
    monkeypatch.setattr(platform, "release", lambda: str(tmp_path))
    assert preflight.unusable_modules() == {"missing_modules": ["vxlan"], "blocked_modules": blocked}
    monkeypatch.setattr(platform, "release", lambda: "a container has no modules of its own")
    assert preflight.unusable_modules() == {}


def test_ports_are_opened_and_probed_without_waiting_for_the_deadline(server: Sshd, tmp_path: Path) -> None:
    opened, in_use, closed = free_port(), free_port(), free_port()
    with socket.create_server(("", in_use)), connect(server.node()) as connection:
        arguments = {
            "network": {
                "listen": {str(opened): {"me": ["127.0.0.1"]}, str(in_use): {}},
                "dial": [
                    {"node": "me", "address": "127.0.0.1", "port": port, "opened": port == opened}
                    for port in (opened, in_use, closed)
                ],
                "seconds": 0.3,
            },
            "fsync": {"path": str(tmp_path), "count": 20, "seconds": 15},
            "vip": {"interface": "", "address": "127.0.0.1", "port": opened},
        }
        measured = run_agent(connection, partial(measuring.measure, **arguments), Measured, timeout=60)
    assert [dial.error for dial in measured.dials] == ["", "", "refused"]
    assert list(measured.busy) == [in_use]
    assert measured.fsync is not None
    assert measured.fsync.count == 20
    assert measured.fsync.p99_ms > 0
    assert measured.vip is not None
    assert measured.vip.answers
    assert list(tmp_path.iterdir()) == []


def test_the_fsync_measurement_is_limited_in_time_and_reports_errors(tmp_path: Path) -> None:
    assert measuring.measure_fsync(str(tmp_path), 10**9, 0.05)["count"] < 10**6
    assert measuring.measure_fsync(str(tmp_path / "none"), 1, 1)["error"] == "No such file or directory"


def test_a_refused_connection_counts_as_reached_while_a_service_starts() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    assert measuring.dial("127.0.0.1", port, 5, coming_up=True) == ""


def test_the_health_check_of_an_old_load_balancer_does_not_use_up_an_opened_port() -> None:
    port = free_port()
    finished = threading.Event()
    finished.set()
    callers = {str(port): {"lb1": ["127.0.0.1"]}}
    work = ({port: socket.create_server(("127.0.0.1", port))}, callers, finished, time.monotonic() + 10)
    server = threading.Thread(target=measuring.serve, args=work)
    server.start()
    socket.create_connection(("127.0.0.1", port), timeout=5).close()
    assert measuring.dial("127.0.0.1", port, 1, opened=True) == ""
    server.join(5)
    assert not server.is_alive()


def test_a_probe_without_an_answer_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        clients = [socket.socket() for _ in range(3)]
        for client in clients:  # a full queue drops further connections, as a firewall does
            client.setblocking(False)
            client.connect_ex(server.getsockname())
        assert measuring.dial("127.0.0.1", server.getsockname()[1], 0.3) == "timeout"
        for client in clients:
            client.close()

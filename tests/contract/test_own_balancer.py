"""Role `kube_apiserver` looks whether one's own load balancer leads a node back to the control plane."""

import socket
import ssl
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from cpkit import ansible
from cpkit.errors import CpkitError
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key

PLAYBOOK = """
- hosts: control_plane
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: kube_apiserver, tasks_from: endpoint}
"""
INVENTORY = """
control_plane:
  vars: {cluster_name: test, cluster_endpoint: 127.0.0.1}
  hosts: {cp1: {ansible_host: 127.0.0.11}}
"""


@contextmanager
def balancer(folder: Path, *, lost: int) -> Iterator[int]:
    """Serve TLS on a port, where the first so many connections never get an answer."""
    authority = new_authority("kubernetes", key_type="ecdsa-p256", days=1)
    key = new_key("ecdsa-p256")
    profile = Profile("kube-apiserver", sans=("127.0.0.1",), server=True, client=False)
    (folder / "ca.crt").write_text(certificate_to_pem(authority.certificate))
    (folder / "server.pem").write_text(certificate_to_pem(issue(authority, profile, key=key, days=1)) + key_to_pem(key))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "server.pem")
    held: list[socket.socket] = []

    def serve(listener: socket.socket) -> None:
        with suppress(OSError):  # closed at the end
            while True:
                stream, _ = listener.accept()
                if len(held) < lost:
                    held.append(stream)
                    continue
                with suppress(OSError), context.wrap_socket(stream, server_side=True) as answered:
                    answered.recv(4096)
                    answered.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        yield listener.getsockname()[1]
        for stream in held:
            stream.close()


def reach(folder: Path, port: int, *, check: bool = False) -> ansible.Outcome:
    (folder / "reach.yml").write_text(PLAYBOOK)
    (folder / "hosts.yml").write_text(INVENTORY)
    variables = {
        "ansible_connection": "local",
        "ansible_python_interpreter": sys.executable,
        "kube_apiserver__endpoint": f"https://127.0.0.1:{port}/readyz",
        "kube_apiserver__patience": 1,
        "kube_apiserver__pki": str(folder),
    }
    play = ansible.Play(str(folder / "reach.yml"), folder / "hosts.yml", variables=variables, check=check)
    return ansible.run(play, log=folder / "log", on_event=lambda _: None)


def test_a_balancer_may_take_a_while_to_notice_the_api_servers(tmp_path: Path) -> None:
    with balancer(tmp_path, lost=2) as port:
        assert reach(tmp_path, port).code == 0, (tmp_path / "log").read_text()


def test_a_dry_run_does_not_ask(tmp_path: Path) -> None:
    assert reach(tmp_path, 1, check=True).code == 0, (tmp_path / "log").read_text()


def test_a_balancer_that_answers_others_but_no_node_is_named_soon(tmp_path: Path) -> None:
    with balancer(tmp_path, lost=4) as port:  # the fifth to connect is the machine that runs cpkit
        outcome = reach(tmp_path, port)
    with pytest.raises(CpkitError, match=f"127.0.0.1:{port}.* is unreachable.*timed out.*IP preservation"):
        raise ansible.failure(outcome)

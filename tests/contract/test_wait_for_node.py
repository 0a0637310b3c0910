"""The script that delays the kubelet and flannel, against a stand-in for the API server that requires mutual TLS."""

import json
import runpy
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from cpkit.paths import ansible_root
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.contract.processes import free_port

SCRIPT = ansible_root() / "roles/kubelet/files/wait_for_node.py"


def node(machine_id, ready="True", **spec):
    conditions = [{"type": "DiskPressure", "status": "True"}, {"type": "Ready", "status": ready}]
    return {"spec": spec, "status": {"conditions": conditions, "nodeInfo": {"machineID": machine_id}}}


class Api(BaseHTTPRequestHandler):
    def do_GET(self):
        state = self.server.states[0] if self.path == "/api/v1/nodes/wk1" else 400
        self.send_response(state if isinstance(state, int) else 200)
        self.end_headers()
        self.wfile.write(json.dumps(state).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def pauses(tmp_path, monkeypatch):
    """Run the script, and count its pauses. The API moves to the next of the given states at each pause."""
    authority, key = new_authority("test-ca", key_type="ecdsa-p256", days=1), new_key("ecdsa-p256")
    certificate = issue(authority, Profile("wk1", sans=("127.0.0.1",), server=True), key=key, days=1)
    (tmp_path / "ca.crt").write_text(authority.certificate_pem)
    (tmp_path / "kubelet.crt").write_text(certificate_to_pem(certificate))
    (tmp_path / "kubelet.key").write_text(key_to_pem(key))
    (tmp_path / "machine-id").write_text("own\n")
    monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{free_port()}")  # must be ignored
    monkeypatch.setenv("no_proxy", "")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(tmp_path / "kubelet.crt", tmp_path / "kubelet.key")
    with HTTPServer(("127.0.0.1", 0), Api) as api:
        api.socket = context.wrap_socket(api.socket, server_side=True)
        threading.Thread(target=api.serve_forever, args=(0.01,), daemon=True).start()
        main = runpy.run_path(str(SCRIPT))["main"]
        clock = SimpleNamespace(sleep=lambda _: api.states.pop(0))
        main.__globals__.update(PKI=tmp_path, MACHINE_ID=tmp_path / "machine-id", time=clock)

        def run(states, *fields, port=api.server_port):
            api.states = [*states]
            main(f"127.0.0.1:{port}", "wk1", *fields)
            return len(states) - len(api.states)

        yield run
        api.shutdown()


@pytest.mark.parametrize("state", [node("own"), node("other", "False"), node("other", "Unknown"), {}, 404, 503])
def test_a_host_starts_at_once_unless_another_is_ready_under_its_name(pauses, state):
    assert pauses([state]) == 0


def test_a_host_starts_at_once_while_the_api_is_down(pauses):
    assert pauses([node("other")], port=free_port()) == 0


def test_a_replaced_host_waits_while_its_successor_is_ready(pauses):
    assert pauses([node("other"), node("other"), node("other", "Unknown"), node("own")]) == 2


def test_flannel_waits_for_the_pod_cidr(pauses):
    assert pauses([404, 503, node("own"), node("own", podCIDR="10.244.1.0/24"), 404], "podCIDR") == 3

"""What answers without end is cut off, and named."""

import http.server
import ssl
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cpkit import kube
from cpkit.availability import Follower
from cpkit.errors import CpkitError, Unreachable
from cpkit.inventory.cluster import Endpoint
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from cpkit.snapshot.certificates import MOST_CERTIFICATES, parse_certificates
from cpkit.snapshot.model import Pem
from cpkit.ssh import LARGEST_FILES, EndlessOutput, connect, read_files
from tests.contract.sshd import Sshd

AUTHORITY = new_authority("kubernetes", key_type="ecdsa-p256", days=1)
MIB = 1 << 20


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_a_command_that_writes_without_end_is_cut_off(server: Sshd, stream: str) -> None:
    with connect(server.node()) as connection:
        command = ["sh", "-c", f"yes > /dev/{stream}"]
        with pytest.raises(EndlessOutput, match=r"^cp1: `sh -c .yes > .*` wrote more than 1 MiB$"):
            connection.run(command, timeout=60, limit=MIB)
        done = connection.run(["head", "-c", str(MIB), "/dev/zero"], timeout=60, limit=MIB)
        assert len(done.stdout) == MIB, "the connection goes on, and what fits is whole"


def test_a_file_that_is_too_large_is_not_read(server: Sshd, tmp_path: Path) -> None:
    with (tmp_path / "ca.crt").open("wb") as file:
        file.truncate(LARGEST_FILES + 1)
    with connect(server.node()) as connection, pytest.raises(EndlessOutput, match=r"^cp1: .*` wrote more than 16 MiB"):
        read_files(connection, [str(tmp_path / "ca.crt")], timeout=60)


def test_a_node_with_too_many_certificates_is_refused() -> None:
    """Each is compared with each CA, so a few megabytes of them would take hours."""
    bundle = AUTHORITY.certificate_pem * MOST_CERTIFICATES
    with pytest.raises(CpkitError, match=r"too many certificates \(501\), most of them in /b\.crt"):
        parse_certificates((Pem("/a.crt", AUTHORITY.certificate_pem), Pem("/b.crt", bundle)))


@pytest.fixture
def endless(tmp_path: Path) -> Iterator[Endpoint]:
    """An API server whose answers have no end, nor a new line."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            pass

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                while True:
                    self.wfile.write(bytes(MIB))

    key = new_key("ecdsa-p256")
    profile = Profile("kube-apiserver", sans=("127.0.0.1",), server=True, client=False)
    path = tmp_path / "server.pem"
    path.write_text(certificate_to_pem(issue(AUTHORITY, profile, key=key, days=1)) + key_to_pem(key))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield Endpoint("127.0.0.1", server.server_port)
        server.shutdown()


def test_an_api_that_answers_without_end_is_cut_off(endless: Endpoint, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kube, "LARGEST_OUTPUT", 2 * MIB)
    api = kube.Api(endless, ssl.create_default_context(cadata=AUTHORITY.certificate_pem))
    with pytest.raises(Unreachable, match=rf"^https://{endless}/api/v1/nodes.* returned more than 2 MiB$"):
        list(api.items("/api/v1/nodes"))


def test_a_watch_without_new_lines_is_not_held(endless: Endpoint) -> None:
    stopped = threading.Event()
    follower = Follower(endless, ssl.create_default_context(cadata=AUTHORITY.certificate_pem), stopped)
    follower.start()
    while not follower.result().events:
        assert follower.is_alive()
        stopped.wait(0.01)
    stopped.set()

"""Failed requests are retried. Binaries are built only if their release site is unreachable, blocked or lacks them."""

import hashlib
import json
import socket
import ssl
import time
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from cpkit.binaries import fetch as sources
from cpkit.binaries.cache import KUBERNETES, Cache, Origin, Target
from cpkit.binaries.fetch import Registries, fetch, image_targets
from cpkit.errors import CpkitError
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from cpkit.versions import Version
from tests.contract.artifact_server import HANG, RESET, Site, serve
from tests.contract.test_images import BLOBS_PATH, MANIFESTS_PATH, digest, publish

KUBE = Target(KUBERNETES, Version(1, 36, 3), "amd64")
BINARY, CHECKSUM = (f"/{KUBE.release_dir}/kube-apiserver{suffix}" for suffix in ("", ".sha256"))


@pytest.fixture(autouse=True)
def delays(monkeypatch, tmp_path):
    """The delays between attempts, which are recorded instead of waited for. A build only writes placeholders."""

    def build(target, staging, *_):
        for name in target.product.binaries:
            (staging / name).write_text("built")
        return Origin("build", "Go modules")

    seconds = []
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(sources, "build", build)
    monkeypatch.setattr(time, "sleep", seconds.append)
    return seconds


@pytest.fixture
def site(monkeypatch):
    with serve(Site()) as site:
        site.publish(KUBE, dict.fromkeys(KUBERNETES.binaries, b"one program"))
        monkeypatch.setattr(sources, "KUBERNETES_SITE", site.url)
        yield site


@pytest.fixture
def closed_port():
    """The URL of a port that is reserved for the test and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def tls(tmp_path):
    """A server's TLS context, and the CA that signed its certificate."""
    authority, key = new_authority("test-ca", key_type="ecdsa-p256", days=1), new_key("ecdsa-p256")
    certificate = issue(authority, Profile("site", sans=("127.0.0.1",), server=True), key=key, days=1)
    (tmp_path / "site.pem").write_text(certificate_to_pem(certificate) + key_to_pem(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "site.pem")
    return context, authority.certificate_pem


@pytest.mark.parametrize("path", [CHECKSUM, BINARY], ids=["checksum", "binary"])
@pytest.mark.parametrize("fault", [408, 429, 500, 502, 503, 504, RESET])
def test_a_failed_request_is_retried_with_backoff(site, delays, path, fault):
    site.faults[path] = [fault] * 3
    assert fetch(KUBE).origin.kind == "release"
    assert site.requests[path] == 4
    assert 0 < delays[0] < delays[1] < delays[2]


def test_a_request_that_times_out_is_retried(site, monkeypatch):
    monkeypatch.setattr("cpkit.binaries.web.TIMEOUT", 1.0)
    site.faults[CHECKSUM] = [HANG]
    assert fetch(KUBE).origin.kind == "release"


def test_a_mirror_is_retried_as_well(site):
    site.faults[CHECKSUM] = [503]
    assert fetch(KUBE, source=site.url).origin.kind == "mirror"


@pytest.mark.parametrize(
    ("header", "delay"),
    [
        ("17", 17),
        ("86400", 60),
        ("9" * 5000, 60),
        (format_datetime(datetime.now(UTC) + timedelta(days=9), usegmt=True), 60),
        ("Mon, 01 Jan 2001 00:00:00 GMT", 1),
        *((text, 1) for text in ("0", "-5", "nan", "soon")),
    ],
    ids=["seconds", "a day", "huge", "date", "past", "zero", "negative", "nan", "text"],
)
def test_retry_after_is_honored_up_to_a_minute(site, delays, header, delay):
    site.faults[CHECKSUM], site.fault_headers = [429], {"Retry-After": header}
    assert fetch(KUBE).origin.kind == "release"
    assert delays == [delay]


@pytest.mark.parametrize(
    ("path", "faults", "requests"),
    [
        (CHECKSUM, [503] * 9, 5),
        (CHECKSUM, [429] + [RESET] * 9, 5),
        (BINARY, [RESET] * 9, 5),
    ],
)
def test_a_site_that_is_busy_or_down_fails_without_a_build(site, path, faults, requests):
    site.faults[path] = [*faults]
    with pytest.raises(CpkitError, match=path) as failure:
        fetch(KUBE)
    assert "--source" in failure.value.hint
    assert site.requests[path] == requests
    assert Cache.default().read(KUBE) is None


@pytest.mark.parametrize("path", [CHECKSUM, BINARY], ids=["checksum", "binary"])
@pytest.mark.parametrize("status", [403, 404, 410])
def test_a_blocked_or_missing_file_is_built_without_retries(site, delays, path, status):
    site.faults[path] = [status]
    assert fetch(KUBE).origin.kind == "build"
    assert delays == []


@pytest.mark.parametrize("status", [403, 404])
def test_a_mirror_that_blocks_or_lacks_a_file_starts_no_build(site, status):
    site.faults[CHECKSUM] = [status]
    with pytest.raises(CpkitError, match=str(status)):
        fetch(KUBE, source=site.url)
    assert Cache.default().read(KUBE) is None


def test_a_login_page_starts_no_build(site):
    site.files[CHECKSUM] = b"<html>Please sign in</html>"
    with pytest.raises(CpkitError, match="SHA-256"):
        fetch(KUBE)


def test_a_redirect_to_an_unreachable_host_starts_no_build(site, closed_port):
    site.faults[CHECKSUM], site.fault_headers = [302] * 9, {"Location": closed_port}
    with pytest.raises(CpkitError, match="cannot reach"):
        fetch(KUBE)


def test_an_untrusted_certificate_starts_no_build(tls, delays, monkeypatch):
    with serve(Site(), tls[0]) as site:
        monkeypatch.setattr(sources, "KUBERNETES_SITE", site.url)
        with pytest.raises(CpkitError, match="certificate") as failure:
            fetch(KUBE)
    assert "SSL_CERT_FILE" in failure.value.hint
    assert delays == []


def test_a_site_that_refuses_connections_is_replaced_by_a_build(closed_port, delays, monkeypatch):
    monkeypatch.setattr(sources, "KUBERNETES_SITE", closed_port)
    assert fetch(KUBE).origin.kind == "build"
    assert delays == [1, 2]


def test_a_firewall_that_resets_every_connection_is_replaced_by_a_build(site):
    site.faults[CHECKSUM] = [RESET] * 9
    assert fetch(KUBE).origin.kind == "build"
    assert site.requests[CHECKSUM] == 5


@pytest.mark.parametrize(("failures", "origin"), [(1, "release"), (99, "build")])
def test_only_a_lasting_dns_failure_starts_a_build(site, delays, monkeypatch, failures, origin):
    resolve, lookups = socket.getaddrinfo, []

    def flaky(*args, **kwargs):
        lookups.append(args)
        if len(lookups) <= failures:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve(*args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", flaky)
    assert fetch(KUBE).origin.kind == origin
    assert sum(delays) <= 3


def test_every_request_to_a_registry_is_retried(tls):
    context, ca = tls
    with serve(Site(token="secret"), context) as site:
        publish(site, b"a layer")
        site.files["/token"] = json.dumps({"token": site.token}).encode()
        site.faults = {path: [503, RESET] for path in (*site.files, f"HEAD {MANIFESTS_PATH}/v1")}
        host = site.url.removeprefix("https://")
        (image,) = image_targets([f"{host}/dns:v1"], "amd64")
        (archive,) = fetch(image, registries=Registries({host: ca})).binaries
    assert hashlib.sha256(b"a layer").hexdigest().encode() in archive.path.read_bytes()
    assert site.requests[f"{BLOBS_PATH}/{digest(b'a layer')}"] == 3
    assert not any(site.faults.values())


def test_the_optional_check_for_a_newer_patch_does_not_wait(closed_port, delays):
    assert sources.newest_patch(KUBE.version, closed_port) is None
    assert delays == []

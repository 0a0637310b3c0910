"""Download from release sites, mirrors and registries, and retry failed requests."""

import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from json import JSONDecodeError
from pathlib import Path
from typing import TypeVar

import httpx

from cpkit.binaries.cache import Progress, sha256_of
from cpkit.binaries.images import INDEXES, MANIFESTS, Image, server_of
from cpkit.errors import CpkitError

T = TypeVar("T")

TIMEOUT = httpx.Timeout(20.0, connect=10.0)
OPTIONAL_TIMEOUT = 3.0  # seconds for a request whose result is optional
ATTEMPTS = 5
OFFLINE_ATTEMPTS = 3  # if no connection has succeeded yet, so that an offline machine fails quickly
FIRST_DELAY, LONGEST_DELAY = 1.0, 60.0  # seconds between attempts; the delay doubles each time
LONGEST_TEXT = 4 << 20  # bytes in a checksum list or a manifest; registries use the same limit
SOURCE_HINT = "To use a mirror or an exported bundle, pass --source or set artifacts_source in the inventory."
CONNECT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout)
NETWORK_ERRORS = (httpx.TimeoutException, httpx.NetworkError, httpx.RemoteProtocolError, httpx.ProxyError)


class NotThere(CpkitError):
    """The source does not have the requested file."""


class Forbidden(CpkitError):
    """The site, or a proxy in front of it, denies access."""


class Tampered(CpkitError):
    """A file does not match its published checksum; no other source is tried."""


class SiteUnreachable(CpkitError):
    """The site never sent an HTTP response, despite retries."""


def require_checksum(path: Path, sha256: str, source: str) -> None:
    """Delete a file and raise Tampered unless it has this checksum."""
    actual, size = sha256_of(path), path.stat().st_size
    if actual != sha256:
        path.unlink()
        raise Tampered(
            f"{source} has the wrong checksum: expected {sha256}, got {actual} ({size} bytes)",
            hint="The file is truncated or was modified, and was not cached. Sync the mirror or export the bundle "
            "again, or use a different --source.",
        )


def without_password(url: str) -> str:
    return re.sub(r"^(\w+://)[^/@]*@", r"\1", url)


@dataclass
class Website:
    """A web server; partial downloads stay in the workspace and are resumed."""

    url: str
    client: httpx.Client
    workspace: Path
    progress: Progress
    responded: bool = False  # whether any request so far got a response, with any status

    def __post_init__(self) -> None:
        self.client.event_hooks["response"].append(self._note_response)

    def _note_response(self, _response: httpx.Response) -> None:
        self.responded = True

    def read(self, path: str) -> str:
        url = f"{self.url}/{path}"
        return self.retry(url, lambda: self._read(url, TIMEOUT))

    def read_once(self, path: str) -> str:
        """Read an optional file, with a short timeout and no retries."""
        url = f"{self.url}/{path}"
        return self.retry(url, lambda: self._read(url, OPTIONAL_TIMEOUT), attempts=1)

    def copy(self, path: str, target: Path, sha256: str) -> None:
        url = f"{self.url}/{path}"
        part = self.workspace / f"{target.name}.{sha256[:16]}.part"
        self.retry(url, lambda: self._download(url, part, target.name))
        require_checksum(part, sha256, without_password(url))
        part.rename(target)

    def retry(self, url: str, request: Callable[[], T], attempts: int = ATTEMPTS) -> T:
        """Make a request, and retry temporary failures with exponential backoff."""
        attempt = 1
        while True:
            try:
                return request()
            except (httpx.HTTPError, httpx.InvalidURL, JSONDecodeError) as error:
                failure = _explain(url, error, responded=self.responded)
                offline = isinstance(error, CONNECT_ERRORS) and not self.responded
                if not _is_temporary(error) or attempt >= min(attempts, OFFLINE_ATTEMPTS if offline else attempts):
                    raise failure from error
                delay = min(max(FIRST_DELAY * 2 ** (attempt - 1), _retry_after(error)), LONGEST_DELAY)
                show = self.progress.status if offline else self.progress.say
                show(f"{failure.message}; retrying in {delay:.0f} s")
            time.sleep(delay)
            attempt += 1

    def _read(self, url: str, timeout: httpx.Timeout | float) -> str:
        text = bytearray()
        with self.client.stream("GET", url, timeout=timeout) as response:
            for chunk in response.raise_for_status().iter_bytes():
                text += chunk
                if len(text) > LONGEST_TEXT:
                    raise CpkitError(
                        f"{without_password(url)} is larger than {LONGEST_TEXT >> 20} MiB", hint=SOURCE_HINT
                    )
        return text.decode(errors="replace")

    def _download(self, url: str, part: Path, name: str) -> None:
        start = part.stat().st_size if part.exists() else 0
        headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={start}-"} if start else {})
        with self.client.stream("GET", url, headers=headers) as response:
            if response.status_code == httpx.codes.REQUESTED_RANGE_NOT_SATISFIABLE:
                return  # the partial file is already complete
            response.raise_for_status()
            done = start if response.status_code == httpx.codes.PARTIAL_CONTENT else 0
            total = done + int(response.headers.get("Content-Length", 0))
            with part.open("ab" if done else "wb") as handle:
                for chunk in response.iter_raw():
                    handle.write(chunk)
                    done += len(chunk)
                    if done >> 20 != (done - len(chunk)) >> 20:
                        self.progress.status(f"{name}: {done >> 20} of {total >> 20} MiB")


@contextmanager
def open_website(url: str, workspace: Path, progress: Progress, ca: str = "") -> Iterator[Website]:
    context = ssl.create_default_context()
    if ca:
        context.load_verify_locations(cadata=ca)
    with httpx.Client(timeout=TIMEOUT, follow_redirects=True, verify=context) as client:
        yield Website(url.rstrip("/"), client, workspace, progress)


@contextmanager
def open_registry(
    image: Image, workspace: Path, progress: Progress, ca: str, login: Mapping[str, str] | None
) -> Iterator[Website]:
    """Open an image's repository with its credentials, or with the token that the registry issues."""
    url = f"https://{server_of(image.registry)}/v2/{image.repository}"
    with open_website(url, workspace, progress, ca) as site:
        client = site.client
        client.headers["Accept"] = ", ".join((*INDEXES, *MANIFESTS))
        auth = httpx.BasicAuth(login["username"], login["password"]) if login else None

        def ask_for_challenge() -> str:
            response = client.head(f"{url}/manifests/{image.tag}")
            if _is_temporary_status(response):
                response.raise_for_status()
            return str(response.headers.get("WWW-Authenticate", ""))

        header = site.retry(url, ask_for_challenge)
        challenge = dict(re.findall(r'(\w+)="([^"]*)"', header))
        if header.lower().startswith("bearer") and (realm := challenge.get("realm", "")).startswith("https://"):
            params = {"service": challenge.get("service", ""), "scope": f"repository:{image.repository}:pull"}
            grant = site.retry(realm, lambda: client.get(realm, params=params, auth=auth).raise_for_status().json())
            client.headers["Authorization"] = f"Bearer {grant.get('token') or grant.get('access_token')}"
        elif auth:
            client.auth = auth
        yield site


def _is_temporary_status(response: httpx.Response) -> bool:
    busy = (httpx.codes.REQUEST_TIMEOUT, httpx.codes.TOO_MANY_REQUESTS)
    return response.is_server_error or response.status_code in busy


def _is_temporary(error: Exception) -> bool:
    if isinstance(error, httpx.HTTPStatusError):
        return _is_temporary_status(error.response)
    return isinstance(error, NETWORK_ERRORS) and not _is_untrusted_certificate(error)


def _is_untrusted_certificate(error: Exception) -> bool:
    return "CERTIFICATE_VERIFY_FAILED" in str(error)  # httpx has no exception type for it


def _retry_after(error: Exception) -> float:
    """Return the delay in seconds from a Retry-After header (a number or a date), or 0 if it has no valid one."""
    text = error.response.headers.get("Retry-After", "") if isinstance(error, httpx.HTTPStatusError) else ""
    if text.isdecimal():
        return float(text)
    with suppress(ValueError, TypeError, OverflowError):
        return (parsedate_to_datetime(text) - datetime.now(UTC)).total_seconds()
    return 0.0


def _explain(url: str, error: Exception, *, responded: bool) -> CpkitError:
    shown, reason = without_password(url), str(error) or type(error).__name__
    if isinstance(error, httpx.HTTPStatusError):
        code = error.response.status_code
        kind = NotThere if code in (httpx.codes.NOT_FOUND, httpx.codes.GONE) else CpkitError
        hint = f"Check the version and the architecture. {SOURCE_HINT}"
        if code == httpx.codes.UNAUTHORIZED:
            hint = "Check the URL and the credentials. Registry credentials are set in containerd_registry_logins."
        elif code == httpx.codes.FORBIDDEN:
            kind, hint = Forbidden, f"The site or a proxy denies access. {SOURCE_HINT}"
        elif _is_temporary(error):
            hint = f"The site is busy or down. Run the same command again later. {SOURCE_HINT}"
        return kind(f"{shown}: {code} {error.response.reason_phrase}", hint=hint)
    if _is_untrusted_certificate(error):
        hint = "Set SSL_CERT_FILE to a file with the server's CA. For a private registry, set containerd_registry_cas."
        return CpkitError(f"{shown}: the server's certificate is not trusted ({reason})", hint=f"{hint} {SOURCE_HINT}")
    if isinstance(error, NETWORK_ERRORS) and (isinstance(error, CONNECT_ERRORS) or not responded):
        kind = CpkitError if responded else SiteUnreachable
        return kind(f"cannot reach {error.request.url.host} ({reason})", hint=f"Check the network. {SOURCE_HINT}")
    return CpkitError(f"{shown}: {reason}", hint=f"Run the same command again to resume the download. {SOURCE_HINT}")

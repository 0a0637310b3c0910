"""Make HTTP requests to the node's components and to OIDC issuers."""

from __future__ import annotations

import json
import re
import ssl
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import islice
from urllib.parse import urlsplit

from cpkit.snapshot.agent.system import LOOPBACK, REQUEST_TIMEOUT, Facts, Tasks, describe, in_parallel, sha256

PARTIAL_CHAIN = 0x80000  # OpenSSL's flag to trust an intermediate CA without its root, as Go does
LARGEST_RESPONSE = 128 << 20  # bytes; any process can listen on the port of a service that is down
CHUNK = 1 << 16


def http_get(
    port: int,
    path: str,
    context: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
    address: str = LOOPBACK,
    timeout: float = REQUEST_TIMEOUT,
) -> tuple[int, str, str]:
    """Return the status, the body, and the SHA-256 of the server's certificate."""
    connection = (
        HTTPSConnection(address, port, timeout=timeout, context=context)
        if context
        else HTTPConnection(address, port, timeout=timeout)
    )
    with closing(connection):
        connection.connect()
        stream = connection.sock
        served = sha256(stream.getpeercert(True) or b"") if isinstance(stream, ssl.SSLSocket) else ""
        connection.request("GET", path, headers={"Connection": "close", **(headers or {})})
        response = connection.getresponse()
        # Python 3.9 allocates as many bytes as read() is asked for, however short the response is.
        chunks = islice(iter(partial(response.read, CHUNK), b""), LARGEST_RESPONSE // CHUNK)
        return response.status, b"".join(chunks).decode("utf-8", "replace"), served


def probe(
    port: int,
    path: str,
    context: Callable[[], ssl.SSLContext],
    headers: Mapping[str, str] | None = None,
    address: str = LOOPBACK,
) -> Facts:
    """Make one request and time it. An unusable certificate file is reported as a failed request."""
    started = time.monotonic()
    try:
        status, body, served = http_get(port, path, context(), headers, address)
    except (OSError, ValueError, HTTPException) as error:
        return {"seconds": time.monotonic() - started, "error": describe(error)}
    failed = tuple(re.findall(r"^\[-\](\S+)", body, re.MULTILINE))
    return {"status": status, "seconds": time.monotonic() - started, "failed": failed, "served": served}


def check_issuer(url: str, discovery: str, authority: str) -> Facts:
    """Fetch an issuer's discovery document as the API server does. `wrong` marks a problem that retries cannot fix."""
    context, parts = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), urlsplit(discovery)
    context.verify_flags |= PARTIAL_CHAIN
    context.load_verify_locations(cadata=authority) if authority else context.load_default_certs()
    try:
        status, body, _ = http_get(parts.port or 443, parts.path, context, address=parts.hostname or "")
        issuer = json.loads(body)["issuer"] if status == 200 else None
    except ssl.SSLCertVerificationError as error:
        return {"problem": f"has a certificate that is not trusted: {error.verify_message}", "wrong": True}
    except (OSError, HTTPException) as error:
        return {"problem": f"is unreachable: {describe(error)}"}
    except (ValueError, LookupError, TypeError):
        return {"problem": f"has no discovery document at {parts.path}"}
    if issuer is None:
        return {"problem": f"returned HTTP {status} for {parts.path}"}
    return {} if issuer == url else {"problem": f"reports a different issuer URL: {str(issuer)[:200]}", "wrong": True}


def check_issuers(issuers: Iterable[Sequence[str]]) -> Facts:
    """Check all issuers concurrently, so that a slow DNS lookup for one does not delay the others."""
    tasks: Tasks = {(issuer[0], ""): partial(check_issuer, *issuer) for issuer in issuers}
    results, missing = in_parallel(tasks, REQUEST_TIMEOUT)
    return {**results, **{url: {"problem": f"is unreachable: {reason}"} for url, reason in missing.items()}}

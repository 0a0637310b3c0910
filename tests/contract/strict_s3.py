"""A proxy in front of an S3 server that imitates the restrictions of other S3 providers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qs, urlsplit

Headers = dict[str, str]
Rule = Callable[[str, str, Headers, int], str]  # method, path, lowercase headers, body size -> error code
ERROR = "<?xml version='1.0'?><Error><Code>{0}</Code><Message>refused by the test: {0}</Message></Error>"


def object_lock(method: str, _path: str, headers: Headers, _size: int) -> str:
    """Require a checksum on uploads, as AWS does for a bucket with default retention."""
    has_checksum = "content-md5" in headers or any(name.startswith("x-amz-checksum-") for name in headers)
    return "InvalidRequest" if method == "PUT" and not has_checksum else ""


def no_new_checksums(_method: str, _path: str, headers: Headers, _size: int) -> str:
    """Reject the newer checksum headers, as servers from before 2025 do."""
    new = {"x-amz-sdk-checksum-algorithm", "x-amz-trailer"} & headers.keys()
    return "NotImplemented" if new or any(name.startswith("x-amz-checksum-") for name in headers) else ""


def no_deletion(method: str, path: str, _headers: Headers, _size: int) -> str:
    """Imitate a policy without s3:DeleteObject."""
    return "AccessDenied" if method == "DELETE" or "delete" in parse_qs(urlsplit(path).query, True) else ""


def only_below(prefix: str) -> Rule:
    """Imitate a policy that limits s3:ListBucket by s3:prefix."""

    def rule(method: str, path: str, _headers: Headers, _size: int) -> str:
        asked = parse_qs(urlsplit(path).query, True)
        lists = method == "GET" and "list-type" in asked
        return "AccessDenied" if lists and not asked.get("prefix", [""])[0].startswith(prefix) else ""

    return rule


def equal_parts() -> Rule:
    """Require all parts of an upload except the last to have the same size, as Cloudflare R2 does."""
    first: dict[str, int] = {}
    smaller: set[str] = set()

    def rule(method: str, path: str, _headers: Headers, size: int) -> str:
        upload = parse_qs(urlsplit(path).query).get("uploadId", [""])[0]
        if method != "PUT" or not upload:
            return ""
        if upload in smaller or size > first.setdefault(upload, size):
            return "InvalidPart"
        smaller.update({upload} if size < first[upload] else ())
        return ""

    return rule


@contextmanager
def strict(port: int, *rules: Rule) -> Iterator[int]:
    """Forward the requests that no rule rejects to the server on `port`; yield the proxy's port."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            lowercase = {name.lower(): value for name, value in self.headers.items()}
            code = next((error for rule in rules if (error := rule(self.command, self.path, lowercase, len(body)))), "")
            if code:
                self.reply(403 if code == "AccessDenied" else 400, [], ERROR.format(code).encode())
                return
            server = HTTPConnection("127.0.0.1", port, timeout=30)
            server.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
            for name, value in self.headers.items():  # including Host, which is signed
                server.putheader(name, value)
            server.endheaders(body)
            response = server.getresponse()
            headers = [
                header for header in response.getheaders() if header[0].lower() not in {"transfer-encoding", "date"}
            ]
            self.reply(response.status, headers, response.read())
            server.close()

        def reply(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() != "content-length" or self.command == "HEAD":
                    self.send_header(name, value)
            if self.command != "HEAD":
                self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body if self.command != "HEAD" else b"")

        do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = answer  # noqa: N815 - the library's names

        def log_message(self, *_: object) -> None:
            """Do not log requests."""

    proxy = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=proxy.serve_forever, daemon=True).start()
    try:
        yield proxy.server_port
    finally:
        proxy.shutdown()
        proxy.server_close()

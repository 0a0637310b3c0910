"""Call the Kubernetes API directly, through SSH, or with kubectl on a node, and write kubeconfigs."""

import atexit
import base64
import io
import json
import os
import re
import ssl
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cache
from math import inf
from pathlib import Path
from time import monotonic, sleep
from typing import Any
from urllib.parse import quote, urlsplit

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError
from ruamel.yaml.scalarstring import DoubleQuotedScalarString

from cpkit.availability import Monitor
from cpkit.errors import CpkitError, Unreachable, UsageError
from cpkit.inventory.cluster import Cluster, Endpoint, Node
from cpkit.inventory.trust import Issuer
from cpkit.inventory.validators import parse_endpoint
from cpkit.pki.certificates import load_pair
from cpkit.pki.leaves import encoded
from cpkit.ssh import LARGEST_OUTPUT, Completed, connect, first_answer, read_files
from cpkit.waiting import PAUSE, scaled

CA_FILE, ADMIN_CONF = "/etc/kubernetes/pki/ca.crt", "/etc/kubernetes/admin.conf"
SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT = 10.0  # seconds for one request
TUNNEL_TIMEOUT = 35.0  # seconds for one tunneled request; an admission webhook may take 30
RECONNECT_TIMEOUT = 20.0  # seconds for an API server to restart, or for the endpoint to fail over
UNAVAILABLE = {429, 500, 502, 503, 504}  # the API server is starting, stopping, overloaded, or cut off from etcd
PAGE = 500
JSON = "application/json, */*"
METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"  # without spec and status
LONGEST_REASON = 1000  # characters
CONNECTIONS = 8  # kept open to one server
KUBECTL_PATH = "PATH=/opt/cpkit/kubectl/current:/usr/local/bin:/usr/bin:/bin:/opt/bin"  # kubeadm installs its own
# NO_PROXY, because the node may be configured with an HTTP proxy.
KUBECTL = ("env", "NO_PROXY=*", KUBECTL_PATH, "kubectl", f"--kubeconfig={ADMIN_CONF}")


class ApiError(CpkitError):
    """The API server responded with an error status."""

    def __init__(self, status: int, request: str, response: str = "") -> None:
        self.status = status
        try:
            self.reason = str(json.loads(response)["message"])[:LONGEST_REASON]
        except (ValueError, KeyError, TypeError):  # a proxy responded, not the API server
            self.reason = f"HTTP {status}"
        super().__init__(f"{request}: {self.reason}", hint="See: cpkit health")


class BaseApi(ABC):
    """A client of the Kubernetes API. Paths are those of `kubectl get --raw`."""

    @abstractmethod
    def request(self, method: str, path: str, body: object = None, *, accept: str = JSON) -> str:
        """Return the response body, which is empty if the object does not exist. Raises ApiError or Unreachable."""

    def get(self, path: str) -> Any:
        """Return an object, or None if it does not exist."""
        text = self.request("GET", path)
        return json.loads(text) if text else None

    def items(self, path: str, *, accept: str = JSON) -> Iterator[dict[str, Any]]:
        """Yield every object in a list, holding one page in memory at a time."""
        token = ""
        while True:
            query = f"{'&' if '?' in path else '?'}limit={PAGE}&continue={quote(token)}"
            page = json.loads(self.request("GET", path + query, accept=accept))
            yield from page["items"] or ()
            token = page["metadata"].get("continue", "")
            if not token:
                return


class Api(BaseApi):
    """The Kubernetes API at one address."""

    def __init__(self, server: Endpoint, context: ssl.SSLContext, token: Path | None = None, *, name: str = "") -> None:
        """`name` is the name in the server's certificate, if that differs from the address."""
        import urllib3  # the official client takes a second to import, and reads its key from a file on disk

        self.context = context
        self._token = token  # read for every request, because the kubelet rotates it
        self._url = f"https://{server}"
        self._pool = urllib3.PoolManager(
            maxsize=CONNECTIONS,
            ssl_context=context,
            retries=urllib3.Retry(1, redirect=0),
            server_hostname=name or None,
        )

    def request(
        self, method: str, path: str, body: object = None, *, accept: str = JSON, timeout: float = TIMEOUT
    ) -> str:
        from urllib3.exceptions import HTTPError

        headers = {
            "Accept": accept,
            "Accept-Encoding": "gzip",
            "Content-Type": f"application/{'merge-patch+json' if method == 'PATCH' else 'json'}",
            "User-Agent": "cpkit",
        }
        try:
            headers |= {"Authorization": f"Bearer {self._token.read_text()}"} if self._token else {}
            response = self._pool.request(
                method, self._url + path, headers=headers, json=body, timeout=timeout, preload_content=False
            )
            data = response.read(LARGEST_OUTPUT + 1)
        except (HTTPError, OSError) as error:
            reason = getattr(error, "reason", None) or error
            raise Unreachable(f"the API server is not responding: {reason}", hint="See: cpkit health") from error
        if len(data) > LARGEST_OUTPUT:
            response.close()
            hint = "The response was discarded. Check that this address is the cluster's API server."
            raise Unreachable(f"{self._url}{path} returned more than {LARGEST_OUTPUT >> 20} MiB", hint=hint)
        if response.status > 299 and response.status != 404:
            raise ApiError(response.status, f"{method} {path}", data.decode(errors="replace"))
        return data.decode(errors="replace") if response.status != 404 else ""

    def close(self) -> None:
        self._pool.clear()


class TunneledApi(BaseApi):
    """The API as kubectl on a control-plane node reaches it, through SSH; safe to use from several threads.

    After a failure, it reconnects through the next node and repeats the request, so requests must be idempotent.
    """

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = deque(nodes)
        self._api: Api | None = None
        self._resources = ExitStack()
        self._lock = threading.Lock()

    def request(self, method: str, path: str, body: object = None, *, accept: str = JSON) -> str:
        deadline = inf
        while True:
            with self._lock:
                api = self._api = self._api or first_answer([*self._nodes], self._connect)
            try:
                return api.request(method, path, body, accept=accept, timeout=TUNNEL_TIMEOUT)
            except (ApiError, Unreachable) as error:
                # To an eviction, these statuses mean that a PodDisruptionBudget or a webhook has rejected it.
                if isinstance(error, ApiError) and (method == "POST" or error.status not in UNAVAILABLE):
                    raise
                with self._lock:
                    if self._api is api:
                        self.close()
                deadline = min(deadline, monotonic() + scaled(RECONNECT_TIMEOUT))
                if monotonic() >= deadline:
                    raise
                sleep(PAUSE)

    def _connect(self, node: Node) -> Api:
        self._nodes.rotate(-1)  # the next attempt starts with the node after this one
        connection = self._resources.enter_context(connect(node))
        kubeconfig = read_files(connection, [ADMIN_CONF], timeout=TIMEOUT)[ADMIN_CONF].decode(errors="replace")
        cluster = YAML(typ="safe").load(kubeconfig)["clusters"][0]["cluster"]
        server = urlsplit(cluster["server"])
        tunnel = self._resources.enter_context(connection.tunnel(server.port or 443, str(server.hostname)))
        api = Api(Endpoint(*tunnel), tls_context(kubeconfig), name=cluster.get("tls-server-name", server.hostname))
        return self._resources.enter_context(closing(api))

    def close(self) -> None:
        """Close the tunnel; the next request opens a new one."""
        self._api = None
        self._resources.close()


@cache
def tunneled_api(nodes: tuple[Node, ...]) -> TunneledApi:
    """Return the client that the whole process shares. It works even if this machine cannot reach the endpoint."""
    api = TunneledApi(nodes)
    atexit.register(api.close)
    return api


def admin_api(cluster: Cluster) -> Api:
    """Connect directly to the cluster's endpoint, with the admin credentials from a node."""
    return Api(cluster.endpoint, tls_context(read_from_any(cluster, ADMIN_CONF)))


def api_of_pod() -> Api:
    """Connect from inside a Pod, as its service account."""
    server = Endpoint(os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"]))
    context = ssl.create_default_context(cafile=SERVICE_ACCOUNT / "ca.crt")
    return Api(server, context, SERVICE_ACCOUNT / "token")


def api_of_kubeconfig(kubeconfig: str) -> Api:
    """Connect to the server of a kubeconfig with embedded credentials."""
    server = YAML(typ="safe").load(kubeconfig)["clusters"][0]["cluster"]["server"]
    return Api(Endpoint(*parse_endpoint(server.removeprefix("https://"))), tls_context(kubeconfig))


def tls_context(kubeconfig: str) -> ssl.SSLContext:
    """Build a TLS context from the CA and credentials embedded in a kubeconfig, without writing the key to disk."""
    body = YAML(typ="safe").load(kubeconfig)
    cluster, user = body["clusters"][0]["cluster"], body["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    load_pair(
        context, "".join(base64.b64decode(user[f"client-{kind}-data"]).decode() for kind in ("certificate", "key"))
    )
    return context


def read_from_any(cluster: Cluster, path: str) -> str:
    """Read a file from the first reachable control-plane node."""
    return read_all_from_any(cluster, [path])[path]


def read_all_from_any(cluster: Cluster, paths: Sequence[str]) -> dict[str, str]:
    """Read several files from the first reachable control-plane node."""

    def read(node: Node) -> dict[str, str]:
        with connect(node) as connection:
            contents = read_files(connection, paths, timeout=TIMEOUT)
            return {path: data.decode(errors="replace") for path, data in contents.items()}

    return first_answer(cluster.control_plane, read)


def monitor_api(cluster: Cluster, *, nodes: bool = False) -> Monitor:
    """Start probing the API through its endpoint. With `nodes`, also probe each API server and follow a watch."""
    if not nodes:
        return Monitor(cluster.endpoint, read_from_any(cluster, CA_FILE), {}, None).start()
    files = read_all_from_any(cluster, (CA_FILE, ADMIN_CONF))
    servers = {node.name: Endpoint(node.address, cluster.api_port) for node in cluster.control_plane}
    return Monitor(cluster.endpoint, files[CA_FILE], servers, tls_context(files[ADMIN_CONF])).start()


KUBECONFIG_LISTS = ("clusters", "users", "contexts")
OWN_SERVER = re.compile(r"server: https://(127\.0\.0\.1|localhost):\d+")  # in Kubespray's admin.conf
PEOPLE = "oidc"  # the suffix of the user and context names for OIDC logins
SCOPE_OF_CLAIM = {"email": "email", "preferred_username": "profile", "name": "profile"}  # from the OIDC standard
OTHER_FILE = "Choose a different file with --kubeconfig."


def default_kubeconfig_path(context: str) -> Path:
    return Path.home() / ".kube" / f"{context}.conf"


def check_kubeconfig_path(path: Path, cluster: str, *, merge: bool, user: str = "admin") -> None:
    """Reject a path that is not writable, or where writing would overwrite other clusters' entries."""
    path = path.resolve()
    if path.is_dir():
        raise UsageError(f"the kubeconfig {path} is a directory", hint=OTHER_FILE)
    directory = next(parent for parent in path.parents if parent.exists())
    if not directory.is_dir() or not os.access(directory, os.W_OK | os.X_OK):
        raise UsageError(f"the kubeconfig {path} cannot be written: {directory} is not writable", hint=OTHER_FILE)
    if not path.exists():
        return
    try:
        body = _parse(path.read_text(), path)
    except (OSError, ValueError) as error:
        raise UsageError(f"{path} already exists and cannot be read: {error}", hint=OTHER_FILE) from error
    names = {str(entry["name"]) for key in KUBECONFIG_LISTS for entry in body.get(key) or []}
    others = sorted(names - {cluster, f"{cluster}-{user}"})
    if not merge and others:
        text = f"{path} already exists and contains other clusters or users: {', '.join(others)}"
        raise UsageError(text, hint="Pass --merge to keep them, or choose a different file.")
    if not merge and body and not names and body.get("kind") != "Config":
        raise UsageError(f"{path} already exists and is not a kubeconfig", hint=OTHER_FILE)


def write_kubeconfig(cluster: Cluster, path: Path, *, merge: bool) -> None:
    """Write the admin kubeconfig to a local file."""
    admin = OWN_SERVER.sub(f"server: https://{cluster.endpoint}", read_from_any(cluster, ADMIN_CONF))
    save_kubeconfig(path, admin, cluster.name, merge=merge)


def write_login(cluster: Cluster, issuer: Issuer, scopes: Sequence[str], path: Path, *, merge: bool) -> None:
    """Write a kubeconfig that contains no secrets and gets OIDC tokens through kubelogin."""
    flags = [f"--oidc-issuer-url={issuer.url}", f"--oidc-client-id={issuer.audiences[0]}"]
    needed = [SCOPE_OF_CLAIM[issuer.name_claim]] if issuer.name_claim in SCOPE_OF_CLAIM else []
    flags += [f"--oidc-extra-scope={scope}" for scope in dict.fromkeys((*needed, *scopes))]
    flags += [f"--certificate-authority-data={encoded(issuer.authority)}"] if issuer.authority else []
    plugin = {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": "kubectl",
        "args": ["oidc-login", "get-token", *flags],
        "interactiveMode": "IfAvailable",
    }
    server = {"server": f"https://{cluster.endpoint}"}
    server["certificate-authority-data"] = encoded(read_from_any(cluster, CA_FILE))
    entries: dict[str, dict[str, Any]] = {
        "clusters": {"cluster": server},
        "users": {"user": {"exec": plugin}},
        "contexts": {},
    }
    lists = {key: [{"name": "", **entry}] for key, entry in entries.items()}
    stream = io.StringIO()
    _yaml().dump({"apiVersion": "v1", "kind": "Config", **lists}, stream)
    save_kubeconfig(path, stream.getvalue(), cluster.name, merge=merge, user=PEOPLE)


def save_kubeconfig(path: Path, text: str, cluster: str, *, merge: bool, user: str = "admin") -> None:
    """Write a kubeconfig whose entries are named after the cluster. The file is created with mode 0600.

    With `merge`, other clusters' entries are kept. If the path is a symbolic link, its target is written.
    """
    path = path.resolve()
    # kubectl parses YAML 1.1, in which unquoted names such as no, on, and yes are booleans.
    name, login = DoubleQuotedScalarString(cluster), DoubleQuotedScalarString(f"{cluster}-{user}")
    context = name if user == "admin" else DoubleQuotedScalarString(login)
    body = _parse(text, Path("admin.conf"))
    body["clusters"][0]["name"], body["users"][0]["name"] = name, login
    body["contexts"][0] |= {"name": context, "context": {"cluster": name, "user": login}}
    body["current-context"] = context
    if merge and path.exists():
        old = _parse(path.read_text(), path)
        for key in KUBECONFIG_LISTS:
            new = body[key][0]["name"]
            old[key] = [entry for entry in old.get(key) or [] if entry["name"] != new] + body[key]
        body = {"apiVersion": "v1", "kind": "Config"} | old | {"current-context": context}
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w") as file:
        _yaml().dump(body, file)
        file.flush()
        os.fsync(descriptor)
    temporary.rename(path)


def with_authority(kubeconfig: str, authority: str) -> str:
    """Return a kubeconfig with its CA replaced by `authority`, which is base64-encoded PEM."""
    body = _parse(kubeconfig, Path("cluster-info"))
    for entry in body["clusters"]:
        entry["cluster"]["certificate-authority-data"] = authority
    stream = io.StringIO()
    _yaml().dump(body, stream)
    return stream.getvalue()


def _yaml() -> YAML:
    """Create a YAML parser that preserves quotes, comments, and long lines."""
    yaml = YAML()
    yaml.preserve_quotes, yaml.width = True, 1 << 20
    return yaml


def _parse(text: str, path: Path) -> dict[str, Any]:
    try:
        body = _yaml().load(text) or {}
    except YAMLError as error:
        raise UsageError(
            f"{path} is not a kubeconfig: it is not valid YAML", hint=str(error).splitlines()[0]
        ) from error
    entries = [entry for key in KUBECONFIG_LISTS for entry in body.get(key) or []] if isinstance(body, dict) else [None]
    if not all(isinstance(entry, dict) and "name" in entry for entry in entries):
        raise UsageError(f"{path} is not a kubeconfig", hint=OTHER_FILE)
    return body


def kubectl(cluster: Cluster, *words: str, names: Sequence[str] = (), stdin: str = "", timeout: float = 30.0) -> str:
    """Run kubectl on the first reachable control-plane node. Object `names` come last and are never read as options."""
    command = [*KUBECTL, *words, *(("--", *names) if names else ())]

    def run(node: Node) -> Completed:
        with connect(node) as connection:
            return connection.run(command, stdin=stdin.encode(), sudo=True, timeout=timeout)

    done = first_answer(cluster.control_plane, run)
    if done.rc:
        raise CpkitError(done.stderr.decode(errors="replace").strip(), hint="See: cpkit health")
    return done.stdout.decode(errors="replace")

"""Export certificate requests for an external CA, and install what it signed."""

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from cpkit.change.frame import monitored, open_change
from cpkit.change.leaves import (
    FIXED_BY_ROTATION,
    ROTATE_PLAYBOOK,
    RotateCertsOptions,
    collect_from_all,
    format_leaves,
    on_workers,
)
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.rolling import Pass, Turn, pending_nodes, stop_after_node
from cpkit.errors import CpkitError, Refused, Unreachable, UsageError, visible
from cpkit.inventory.cluster import Cluster, Node
from cpkit.kube import check_kubeconfig_path, monitor_api, write_kubeconfig
from cpkit.pki.authorities import CLUSTER_CA, ETCD_CA, FRONT_PROXY_CA
from cpkit.pki.csr import REQUESTS, SignedLeaf, find_problems, fingerprint, request_path, request_problem
from cpkit.pki.leaves import LEAF_NAMES, Leaf, leaf_path, leaves_of
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.leaves import due_leaves, node_identity, unread_nodes
from cpkit.snapshot.model import NodeFacts, Snapshot
from cpkit.ssh import connect, fan_out, read_files

OPERATION = "rotate-signed"
TIMEOUT = 10.0
README = "README.md"
CERTIFICATES = ("cer", "pem", "crt")  # as CAs and their tools save them; if a request has several, the last one counts
LEFT_BY_DESKTOPS = {"Thumbs.db", "desktop.ini"}
CA_FILES = {"cluster": CLUSTER_CA[0], "etcd": ETCD_CA[0], "front_proxy": FRONT_PROXY_CA[0]}
Place = tuple[str, str]  # node, leaf


@dataclass(frozen=True)
class PendingRequests:
    """The requests on a node by leaf, and the CAs that it trusts by name, all as PEM."""

    requests: Mapping[str, str]
    trusted: Mapping[str, str]


def certified_nodes(cluster: Cluster) -> tuple[Node, ...]:
    return cluster.control_plane + cluster.workers


def read_requests(cluster: Cluster) -> dict[str, PendingRequests]:
    """Read the requests that wait on the nodes. Their keys stay there."""

    def read(node: Node) -> PendingRequests:
        cas = {"cluster": CA_FILES["cluster"]} if node.role == "worker" else CA_FILES
        with connect(node) as connection:
            found = connection.run(["find", REQUESTS, "-type", "f"], sudo=True, timeout=TIMEOUT).stdout.decode().split()
            names = [name for name in LEAF_NAMES if {request_path(name, "csr"), request_path(name, "key")} <= {*found}]
            paths = [*cas.values(), *(request_path(name, "csr") for name in names)]
            files = {path: data.decode() for path, data in read_files(connection, paths, timeout=TIMEOUT).items()}
        requests = {name: files[request_path(name, "csr")] for name in names}
        return PendingRequests(requests, {name: files[path] for name, path in cas.items()})

    found = {}
    for name, answer in fan_out(certified_nodes(cluster), read, deadline=2 * TIMEOUT).items():
        if isinstance(answer, CpkitError):
            answer.node = name
            answer.hint += f"\n  If its machine is lost for good: cpkit node remove {name}"
            raise answer
        found[name] = answer
    return found


def expected_leaves(cluster: Cluster) -> dict[Place, Leaf]:
    nodes = {node.name: leaves_of(node_identity(cluster, node)) for node in certified_nodes(cluster)}
    return {(node, leaf.name): leaf for node, leaves in nodes.items() for leaf in leaves}


# The folder.


@dataclass(frozen=True)
class RequestFolder:
    path: Path
    certificates: Mapping[Place, str]
    strange: tuple[str, ...]  # files that belong to no leaf


def file_name(place: Place, kind: str) -> str:
    """The name of a request (`csr`) or a certificate (`crt`), as cp1/etcd-server.csr."""
    node, leaf = place
    return f"{node}/{leaf.replace('/', '-')}.{kind}"


def read_folder(path: Path, nodes: tuple[str, ...]) -> RequestFolder:
    places = [(node, leaf) for node in nodes for leaf in LEAF_NAMES]
    known = {file_name(place, kind): place for place in places for kind in ("csr", *CERTIFICATES)}
    if path.exists() and not path.is_dir():
        raise UsageError(f"{path} is not a directory", hint="--csr-dir names a directory, and creates it if needed.")
    try:
        files = {str(file.relative_to(path)): file for file in sorted(path.rglob("*")) if file.is_file()}
        certificates = {
            known[name]: _pem(files[name].read_bytes())
            for kind in CERTIFICATES
            for name in files
            if name in known and name.endswith(f".{kind}")
        }
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error}") from error
    ours = {*known, README}
    strange = tuple(
        name
        for name, file in files.items()
        if name not in ours and file.name not in LEFT_BY_DESKTOPS and not file.name.startswith(".")
    )
    return RequestFolder(path, certificates, strange)


def _pem(content: bytes) -> str:
    """A certificate as PEM; a CA on Windows saves `.cer` files as DER."""
    if b"-----BEGIN" not in content:
        with suppress(ValueError):
            content = x509.load_der_x509_certificate(content).public_bytes(Encoding.PEM)
    return content.decode(errors="replace")


def write_folder(path: Path, waiting: Mapping[str, PendingRequests], leaves: Mapping[Place, Leaf]) -> None:
    """Write the requests, and instructions for whoever signs them; refuse a request that cpkit has not made."""
    for (node, name), wanted in leaves.items():
        if fault := request_problem(waiting[node].requests.get(name, ""), wanted):
            text = f"its request for {name} {fault}"
            hint = "Somebody has changed it there, so look into that machine. No request was written."
            raise Refused(text, node=node, hint=hint)
    try:
        for node, leaf in leaves:
            file = path / file_name((node, leaf), "csr")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(waiting[node].requests[leaf])
        (path / README).write_text(visible("\n".join(_format_readme(waiting, leaves))))
    except OSError as error:
        raise UsageError(f"the requests cannot be written: {error}") from error


def _format_readme(waiting: Mapping[str, PendingRequests], leaves: Mapping[Place, Leaf]) -> Iterator[str]:
    yield """\
# Requests for certificates of a Kubernetes cluster

Each `.csr` requests one certificate for one node. Its key stays on that node.

1. Have each signed by the CA below, with the subject, names and usages that it requests, and no others.
2. Save each certificate as PEM beside its request: `NAME.crt` for `NAME.csr`.
3. Run the same `cpkit rotate-certs --csr-dir` again. It checks all certificates before it changes a node.

With openssl, `-copy_extensions copy` takes names and usages from the request:

    openssl x509 -req -in NAME.csr -CA ca.crt -CAkey ca.key -days 365 -copy_extensions copy -out NAME.crt

| request | CA | subject | names | used as |
|---|---|---|---|---|"""
    for place, leaf in leaves.items():
        profile = leaf.profile
        subject = f"CN={profile.common_name}" + (f", O={profile.organization}" if profile.organization else "")
        names = " ".join(profile.sans) or "none"
        yield f"| `{file_name(place, 'csr')}` | {leaf.authority} | {subject} | {names} | {profile.roles} |"
    yield "\n| CA | subject | SHA-256 of its certificate |\n|---|---|---|"
    trusted = next(iter(waiting.values())).trusted
    for name in sorted({leaf.authority for leaf in leaves.values()}):
        for each in x509.load_pem_x509_certificates(trusted[name].encode()):
            yield f"| {name} | {each.subject.rfc4514_string()} | `{each.fingerprint(hashes.SHA256()).hex(':')}` |"
    yield ""


# Certificates that come back.


@dataclass(frozen=True)
class SignedCertificates:
    certificates: Mapping[str, Mapping[str, str]]  # node -> leaf -> PEM
    answered: Mapping[str, list[str]]  # node -> files of requests to remove afterwards


def check_certificates(
    leaves: Mapping[Place, Leaf],
    waiting: Mapping[str, PendingRequests],
    folder: RequestFolder,
    snapshot: Snapshot,
    only: frozenset[str] = frozenset(),
) -> SignedCertificates:
    """Check a folder before any node is changed. UsageError lists everything that is wrong in it."""
    pending = {(node, leaf) for node, each in waiting.items() for leaf in each.requests if not only or leaf in only}
    problems = [f"{name}: unknown file" for name in folder.strange]
    problems += [
        f"{file_name(place, 'crt')}: is missing" for place in leaves if place in pending - {*folder.certificates}
    ]
    found: dict[str, dict[str, str]] = {}
    for place, pem in folder.certificates.items():
        node, leaf = place
        if only and leaf not in only:
            continue
        faults = []
        if place in pending:
            found.setdefault(node, {})[leaf] = pem
            trusted = waiting[node].trusted[leaves[place].authority]
            faults = find_problems(SignedLeaf(pem, waiting[node].requests[leaf], leaves[place], trusted))
        elif not _is_in_use(snapshot.nodes[node], leaf, pem):
            faults = ["has no request, and is not in use"]
        problems += [f"{file_name(place, 'crt')}: {fault}" for fault in faults]
    if problems:
        raise UsageError(
            "\n  ".join([f"{folder.path} has problems:", *problems]),
            hint="Nothing was changed. Fix the files and run the same command again, or name some with --only.\n"
            "  Without any .crt in the folder, it writes the requests again.",
        )
    answered = {}
    for node, pems in found.items():
        every = pems.keys() >= waiting[node].requests.keys()
        answered[node] = [REQUESTS] if every else [request_path(leaf, kind) for leaf in pems for kind in ("key", "csr")]
    return SignedCertificates(found, answered)


def _is_in_use(facts: NodeFacts, leaf: str, pem: str) -> bool:
    mark = fingerprint(pem)
    return bool(mark) and any(each.path == leaf_path(leaf) and each.fingerprint == mark for each in facts.certificates)


def install_pass(signed: SignedCertificates) -> Pass:
    """Install certificates. A node is done when no copy of its previous ones is left either."""

    def done(snapshot: Snapshot, node: str) -> bool:
        facts = snapshot.nodes[node]
        copies = facts.host is not None and facts.host.kept
        return not copies and all(_is_in_use(facts, *each) for each in signed.certificates.get(node, {}).items())

    return Pass("Install certificates", ROTATE_PLAYBOOK, done, fixes=FIXED_BY_ROTATION)


# The run.


@dataclass
class ExternalCaResult:
    directory: Path
    requested: tuple[Place, ...] = ()
    installed: tuple[tuple[Place, str], ...] = ()  # with the new serial
    seconds: float = 0.0
    availability: str = ""
    kubeconfig: Path | None = None


@dataclass(frozen=True)
class ExternalCaRun:
    """A run, and what it has read at its beginning."""

    cluster: Cluster
    options: RotateCertsOptions
    confirm: Confirm
    plays: Plays
    snapshot: Snapshot
    folder: RequestFolder
    waiting: Mapping[str, PendingRequests]
    done: ExternalCaResult

    def write_requests(self) -> None:
        """Create keys and requests on the nodes, and write the requests into the folder."""
        if self.folder.strange:
            text = f"{self.folder.path} has other files, as {self.folder.strange[0]}"
            raise UsageError(text, hint="Name an empty directory.")
        due, only = due_leaves(self.cluster, self.snapshot, self.options.renewal).nodes, self.options.renewal.only
        for name in self.waiting.keys() - due.keys():
            facts = self.snapshot.nodes[name]
            raise Unreachable(f"its certificates are unknown: {facts.error}", node=name, hint=facts.hint)
        wanted = {
            node: {*due[node], *(leaf for leaf in held.requests if not only or leaf in only)}
            for node, held in self.waiting.items()
        }
        leaves = {place: leaf for place, leaf in expected_leaves(self.cluster).items() if place[1] in wanted[place[0]]}
        self.done.requested = tuple(leaves)
        if self.options.dry_run or not leaves:
            return
        nodes = len({node for node, _ in leaves})
        self.confirm(
            f"{self.cluster.name}: this requests {len(leaves)} certificates for {nodes} nodes, in {self.folder.path}\n"
            "  The nodes create new keys; what is in use stays as it is."
        )
        with self.plays.locked():
            with self.plays.step("Create keys and requests on the nodes"):
                names = {node: sorted(names) for node, names in wanted.items()}
                self.plays.play("certificate_requests.yml", certificates_requested=names)
            with self.plays.step("Write the requests"):
                write_folder(self.folder.path, read_requests(self.cluster), leaves)
        self.plays.run.report(asked=[list(place) for place in leaves])

    def install_certificates(self) -> None:
        """Check all certificates, then install them on one node after the other."""
        leaves, only = expected_leaves(self.cluster), self.options.renewal.only
        signed = check_certificates(leaves, self.waiting, self.folder, self.snapshot, only)
        order = pending_nodes(install_pass(signed), self.snapshot)
        places = [(node, leaf) for node, each in signed.certificates.items() for leaf in each]
        self.done.installed = tuple((place, "") for place in places)
        if self.options.dry_run or not (places or order):
            return
        nodes = dict.fromkeys([*order, *signed.certificates])
        texts = {node: format_leaves([*signed.certificates.get(node, {})]) or "to be verified" for node in nodes}
        head = f"{self.cluster.name}: this installs signed certificates, without a restart:"
        self.confirm("\n".join([head, *(f"  {node}  {text}" for node, text in texts.items())]))
        self.plays.run.report(renewed=[])
        with monitored(self.plays, monitor_api(self.cluster, nodes=True)) as seen:
            self._install_on_nodes(signed)
            old, new = _serials(self.snapshot), _serials(collect(self.cluster))
            self.done.installed = tuple((place, new[place]) for place in places)
            renewed = [{"node": p[0], "leaf": p[1], "old": old.get(p, ""), "new": new[p]} for p in places]
            self.plays.run.report(renewed=renewed)
        self.done.availability = seen.availability
        if self.options.kubeconfig:
            write_kubeconfig(self.cluster, self.options.kubeconfig, merge=self.options.merge)
            self.done.kubeconfig = self.options.kubeconfig

    def _install_on_nodes(self, signed: SignedCertificates) -> None:
        plays = self.plays

        def turn(now: Turn) -> None:
            certificates = {node: dict(signed.certificates.get(node, {})) for node in now.nodes}
            plays.change_node(now, certificates_signed=certificates)

        with stop_after_node(plays.listener) as halt, plays.locked():
            workers = [node.name for node in self.cluster.workers if node.name in signed.certificates]
            passes = [install_pass(signed), on_workers(install_pass(signed), workers, self.snapshot.control_plane)]
            run_passes(plays, passes, halt, change=turn, allow_degraded=self.options.allow_degraded)
            with plays.step("Remove the requests from the nodes"):
                plays.play("certificate_requests.yml", certificates_answered=signed.answered)


def rotate_with_external_ca(
    cluster: Cluster,
    folder: Path,
    options: RotateCertsOptions,
    listener: Listener,
    *,
    confirm: Confirm,
) -> ExternalCaResult:
    """Write requests into a folder, or install the certificates if there are any in it."""
    if options.kubeconfig:
        check_kubeconfig_path(options.kubeconfig, cluster.name, merge=options.merge)
    with open_change(cluster, OPERATION, listener) as plays:
        with plays.step("Read the state of the cluster"):
            snapshot = collect_from_all(cluster)
            for name, why in unread_nodes(snapshot).items():
                raise Unreachable(f"its certificates are unknown: {why}", node=name, hint=snapshot.nodes[name].hint)
            held = read_folder(folder, tuple(node.name for node in certified_nodes(cluster)))
            waiting, done = read_requests(cluster), ExternalCaResult(plays.run.directory)
        signed = ExternalCaRun(cluster, options, confirm, plays, snapshot, held, waiting, done)
        if held.certificates:
            signed.install_certificates()
        else:
            signed.write_requests()
        done.seconds = time.time() - plays.run.started
        return done


def _serials(snapshot: Snapshot) -> dict[Place, str]:
    names = {leaf_path(name): name for name in LEAF_NAMES}
    return {
        (node, names[each.path]): each.serial
        for node, facts in snapshot.nodes.items()
        for each in facts.certificates
        if each.path in names
    }

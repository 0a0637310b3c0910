"""Export certificate signing requests (CSRs) for an external CA, and install the signed certificates."""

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
CERTIFICATES = ("cer", "pem", "crt")  # accepted file extensions; if a CSR has several, the last one listed wins
LEFT_BY_DESKTOPS = {"Thumbs.db", "desktop.ini"}
CA_FILES = {"cluster": CLUSTER_CA[0], "etcd": ETCD_CA[0], "front_proxy": FRONT_PROXY_CA[0]}
Place = tuple[str, str]  # node, leaf


@dataclass(frozen=True)
class PendingRequests:
    """A node's pending CSRs by leaf, and its trusted CAs by name, all in PEM format."""

    requests: Mapping[str, str]
    trusted: Mapping[str, str]


def certified_nodes(cluster: Cluster) -> tuple[Node, ...]:
    return cluster.control_plane + cluster.workers


def read_requests(cluster: Cluster) -> dict[str, PendingRequests]:
    """Read the pending CSRs from the nodes. The private keys stay on the nodes."""

    def read(node: Node) -> PendingRequests:
        cas = {"cluster": CA_FILES["cluster"]} if node.role == "worker" else CA_FILES
        with connect(node) as connection:
            listing = connection.run(["find", REQUESTS, "-type", "f"], sudo=True, timeout=TIMEOUT).stdout
            present = set(listing.decode().split())
            names = [name for name in LEAF_NAMES if {request_path(name, "csr"), request_path(name, "key")} <= present]
            paths = [*cas.values(), *(request_path(name, "csr") for name in names)]
            files = {path: data.decode() for path, data in read_files(connection, paths, timeout=TIMEOUT).items()}
        requests = {name: files[request_path(name, "csr")] for name in names}
        return PendingRequests(requests, {name: files[path] for name, path in cas.items()})

    pending = {}
    for name, result in fan_out(certified_nodes(cluster), read, deadline=2 * TIMEOUT).items():
        if isinstance(result, CpkitError):
            result.node = name
            result.hint += f"\n  If the host is permanently lost: cpkit node remove {name}"
            raise result
        pending[name] = result
    return pending


def expected_leaves(cluster: Cluster) -> dict[Place, Leaf]:
    nodes = {node.name: leaves_of(node_identity(cluster, node)) for node in certified_nodes(cluster)}
    return {(node, leaf.name): leaf for node, leaves in nodes.items() for leaf in leaves}


@dataclass(frozen=True)
class CsrDirectory:
    path: Path
    certificates: Mapping[Place, str]
    unknown_files: tuple[str, ...]  # files that belong to no leaf


def file_name(place: Place, kind: str) -> str:
    """Return the file name of a CSR (`csr`) or certificate (`crt`), such as cp1/etcd-server.csr."""
    node, leaf = place
    return f"{node}/{leaf.replace('/', '-')}.{kind}"


def read_csr_directory(path: Path, nodes: tuple[str, ...]) -> CsrDirectory:
    places = [(node, leaf) for node in nodes for leaf in LEAF_NAMES]
    known = {file_name(place, kind): place for place in places for kind in ("csr", *CERTIFICATES)}
    if path.exists() and not path.is_dir():
        raise UsageError(f"{path} is not a directory", hint="--csr-dir takes a new or existing directory.")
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
    unknown_files = tuple(
        name
        for name, file in files.items()
        if name not in ours and file.name not in LEFT_BY_DESKTOPS and not file.name.startswith(".")
    )
    return CsrDirectory(path, certificates, unknown_files)


def _pem(content: bytes) -> str:
    """Return a certificate as PEM. Windows CAs save `.cer` files as DER."""
    if b"-----BEGIN" not in content:
        with suppress(ValueError):
            content = x509.load_der_x509_certificate(content).public_bytes(Encoding.PEM)
    return content.decode(errors="replace")


def write_csr_directory(path: Path, waiting: Mapping[str, PendingRequests], leaves: Mapping[Place, Leaf]) -> None:
    """Write the CSRs and instructions for signing them. Refuse any CSR that differs from what cpkit requested."""
    for (node, name), wanted in leaves.items():
        if problem := request_problem(waiting[node].requests.get(name, ""), wanted):
            text = f"the CSR for {name} {problem}"
            hint = "The CSR was modified on the node, so investigate that host. No CSRs were written."
            raise Refused(text, node=node, hint=hint)
    try:
        for node, leaf in leaves:
            file = path / file_name((node, leaf), "csr")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(waiting[node].requests[leaf])
        (path / README).write_text(visible("\n".join(_format_readme(waiting, leaves))))
    except OSError as error:
        raise UsageError(f"cannot write the CSRs: {error}") from error


def _format_readme(waiting: Mapping[str, PendingRequests], leaves: Mapping[Place, Leaf]) -> Iterator[str]:
    yield """\
# Certificate signing requests for a Kubernetes cluster

Each `.csr` file requests one certificate for one node. The private key stays on that node.

1. Have each CSR signed by the CA listed below, with exactly the subject, SANs and key usages that it requests.
2. Save each certificate in PEM format next to its CSR: `NAME.crt` for `NAME.csr`.
3. Run the same `cpkit rotate-certs --csr-dir` command again. It checks all certificates before it changes any node.

With OpenSSL, `-copy_extensions copy` copies the SANs and key usages from the CSR:

    openssl x509 -req -in NAME.csr -CA ca.crt -CAkey ca.key -days 365 -copy_extensions copy -out NAME.crt

| CSR | CA | Subject | SANs | Usage |
|---|---|---|---|---|"""
    for place, leaf in leaves.items():
        profile = leaf.profile
        subject = f"CN={profile.common_name}" + (f", O={profile.organization}" if profile.organization else "")
        names = " ".join(profile.sans) or "none"
        yield f"| `{file_name(place, 'csr')}` | {leaf.authority} | {subject} | {names} | {profile.roles} |"
    yield "\n| CA | Subject | SHA-256 fingerprint |\n|---|---|---|"
    trusted = next(iter(waiting.values())).trusted
    for name in sorted({leaf.authority for leaf in leaves.values()}):
        for ca in x509.load_pem_x509_certificates(trusted[name].encode()):
            yield f"| {name} | {ca.subject.rfc4514_string()} | `{ca.fingerprint(hashes.SHA256()).hex(':')}` |"
    yield ""


@dataclass(frozen=True)
class SignedCertificates:
    certificates: Mapping[str, Mapping[str, str]]  # node -> leaf -> PEM
    answered: Mapping[str, list[str]]  # node -> CSR and key files to remove afterward


def check_certificates(
    leaves: Mapping[Place, Leaf],
    waiting: Mapping[str, PendingRequests],
    csr_dir: CsrDirectory,
    snapshot: Snapshot,
    only: frozenset[str] = frozenset(),
) -> SignedCertificates:
    """Validate the signed certificates before any node changes; raise a UsageError that lists every problem."""
    pending = {(node, leaf) for node, csrs in waiting.items() for leaf in csrs.requests if not only or leaf in only}
    problems = [f"{name}: unknown file" for name in csr_dir.unknown_files]
    problems += [
        f"{file_name(place, 'crt')}: is missing" for place in leaves if place in pending - {*csr_dir.certificates}
    ]
    certificates: dict[str, dict[str, str]] = {}
    for place, pem in csr_dir.certificates.items():
        node, leaf = place
        if only and leaf not in only:
            continue
        file_problems = []
        if place in pending:
            certificates.setdefault(node, {})[leaf] = pem
            trusted = waiting[node].trusted[leaves[place].authority]
            file_problems = find_problems(SignedLeaf(pem, waiting[node].requests[leaf], leaves[place], trusted))
        elif not _is_in_use(snapshot.nodes[node], leaf, pem):
            file_problems = ["has no pending CSR, and is not in use"]
        problems += [f"{file_name(place, 'crt')}: {problem}" for problem in file_problems]
    if problems:
        raise UsageError(
            "\n  ".join([f"{csr_dir.path} has problems:", *problems]),
            hint="Nothing was changed. Fix the files and run the same command again, or select some with --only.\n"
            "  If the directory has no certificates, the command writes the CSRs again.",
        )
    answered = {}
    for node, pems in certificates.items():
        files = [request_path(leaf, kind) for leaf in pems for kind in ("key", "csr")]
        answered[node] = [REQUESTS] if pems.keys() >= waiting[node].requests.keys() else files
    return SignedCertificates(certificates, answered)


def _is_in_use(facts: NodeFacts, leaf: str, pem: str) -> bool:
    in_use = {cert.fingerprint for cert in facts.certificates if cert.path == leaf_path(leaf) and cert.fingerprint}
    return fingerprint(pem) in in_use


def install_pass(signed: SignedCertificates) -> Pass:
    """Return the pass that installs certificates. A node is done once the copies of its previous ones are gone too."""

    def done(snapshot: Snapshot, node: str) -> bool:
        facts = snapshot.nodes[node]
        copies = facts.host is not None and facts.host.kept
        installed = all(_is_in_use(facts, leaf, pem) for leaf, pem in signed.certificates.get(node, {}).items())
        return installed and not copies

    return Pass("Install certificates", ROTATE_PLAYBOOK, done, fixes=FIXED_BY_ROTATION)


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
    """An external CA run, with the state that it read at the start."""

    cluster: Cluster
    options: RotateCertsOptions
    confirm: Confirm
    plays: Plays
    snapshot: Snapshot
    csr_dir: CsrDirectory
    waiting: Mapping[str, PendingRequests]
    done: ExternalCaResult

    def write_requests(self) -> None:
        """Create keys and CSRs on the nodes, and write the CSRs to the directory."""
        if self.csr_dir.unknown_files:
            text = f"{self.csr_dir.path} contains unrelated files, such as {self.csr_dir.unknown_files[0]}"
            raise UsageError(text, hint="Use an empty directory.")
        due, only = due_leaves(self.cluster, self.snapshot, self.options.renewal).nodes, self.options.renewal.only
        for name in self.waiting.keys() - due.keys():
            facts = self.snapshot.nodes[name]
            raise Unreachable(f"cannot read the node's certificates: {facts.error}", node=name, hint=facts.hint)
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
            f"{self.cluster.name}: this writes {len(leaves)} CSRs for {nodes} nodes to {self.csr_dir.path}\n"
            "  The nodes create new keys. The certificates in use are not changed."
        )
        with self.plays.locked():
            with self.plays.step("Create keys and CSRs on the nodes"):
                names = {node: sorted(names) for node, names in wanted.items()}
                self.plays.play("certificate_requests.yml", certificates_requested=names)
            with self.plays.step("Write the CSRs"):
                write_csr_directory(self.csr_dir.path, read_requests(self.cluster), leaves)
        self.plays.run.report(asked=[list(place) for place in leaves])

    def install_certificates(self) -> None:
        """Validate all certificates, then install them one node at a time."""
        leaves, only = expected_leaves(self.cluster), self.options.renewal.only
        signed = check_certificates(leaves, self.waiting, self.csr_dir, self.snapshot, only)
        order = pending_nodes(install_pass(signed), self.snapshot)
        places = [(node, leaf) for node, pems in signed.certificates.items() for leaf in pems]
        self.done.installed = tuple((place, "") for place in places)
        if self.options.dry_run or not (places or order):
            return
        nodes = dict.fromkeys([*order, *signed.certificates])
        texts = {node: format_leaves([*signed.certificates.get(node, {})]) or "to be verified" for node in nodes}
        head = f"{self.cluster.name}: this installs signed certificates, without a restart:"
        self.confirm("\n".join([head, *(f"  {node}  {text}" for node, text in texts.items())]))
        self.plays.run.report(renewed=[])
        with monitored(self.plays, monitor_api(self.cluster, nodes=True)) as monitor:
            self._install_on_nodes(signed)
            old, new = _serials(self.snapshot), _serials(collect(self.cluster))
            self.done.installed = tuple((place, new[place]) for place in places)
            renewed = [{"node": at[0], "leaf": at[1], "old": old.get(at, ""), "new": new[at]} for at in places]
            self.plays.run.report(renewed=renewed)
        self.done.availability = monitor.availability
        if self.options.kubeconfig:
            write_kubeconfig(self.cluster, self.options.kubeconfig, merge=self.options.merge)
            self.done.kubeconfig = self.options.kubeconfig

    def _install_on_nodes(self, signed: SignedCertificates) -> None:
        plays = self.plays

        def install(turn: Turn) -> None:
            certificates = {node: dict(signed.certificates.get(node, {})) for node in turn.nodes}
            plays.change_node(turn, certificates_signed=certificates)

        with stop_after_node(plays.listener) as halt, plays.locked():
            workers = [node.name for node in self.cluster.workers if node.name in signed.certificates]
            passes = [install_pass(signed), on_workers(install_pass(signed), workers, self.snapshot.control_plane)]
            run_passes(plays, passes, halt, change=install, allow_degraded=self.options.allow_degraded)
            with plays.step("Remove the CSRs from the nodes"):
                plays.play("certificate_requests.yml", certificates_answered=signed.answered)


def rotate_with_external_ca(
    cluster: Cluster,
    csr_dir: Path,
    options: RotateCertsOptions,
    listener: Listener,
    *,
    confirm: Confirm,
) -> ExternalCaResult:
    """Write CSRs to a directory, or install the certificates if it contains any."""
    if options.kubeconfig:
        check_kubeconfig_path(options.kubeconfig, cluster.name, merge=options.merge)
    with open_change(cluster, OPERATION, listener) as plays:
        with plays.step("Read the state of the cluster"):
            snapshot = collect_from_all(cluster)
            for name, why in unread_nodes(snapshot).items():
                hint = snapshot.nodes[name].hint
                raise Unreachable(f"cannot read the node's certificates: {why}", node=name, hint=hint)
            contents = read_csr_directory(csr_dir, tuple(node.name for node in certified_nodes(cluster)))
            waiting, done = read_requests(cluster), ExternalCaResult(plays.run.directory)
        run = ExternalCaRun(cluster, options, confirm, plays, snapshot, contents, waiting, done)
        if contents.certificates:
            run.install_certificates()
        else:
            run.write_requests()
        done.seconds = time.time() - plays.run.started
        return done


def _serials(snapshot: Snapshot) -> dict[Place, str]:
    names = {leaf_path(name): name for name in LEAF_NAMES}
    return {
        (node, names[certificate.path]): certificate.serial
        for node, facts in snapshot.nodes.items()
        for certificate in facts.certificates
        if certificate.path in names
    }

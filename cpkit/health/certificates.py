"""Check certificates, keys, and CA rotation."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from cpkit.health.checks import (
    CHECKS,
    NODE_HINT,
    Finding,
    Level,
    NodeContext,
    Verdict,
    check,
    fail,
    node_check,
    ok,
    unknown,
    warn,
)
from cpkit.layout.paths import KUBELET_PKI, PKI
from cpkit.pki.authorities import AUTHORITIES, ca_file_of
from cpkit.pki.ca_rotation import CA_NAMES, WORDS, Stage, option_names
from cpkit.pki.leaves import HEALTHCHECK_CLIENT, leaf_path
from cpkit.snapshot.handshakes import Handshake
from cpkit.snapshot.model import Certificate, NodeFacts, Probe, Snapshot
from cpkit.text import join, plural

DAY = 86400.0
WARN_DAYS, FAIL_DAYS = 30, 7
MEMORY_DAYS = 60  # only a restart renews an in-memory certificate, so it is reported earlier
# Port -> the unit that listens on it, and its serving certificate.
SERVERS = {
    "2379": ("etcd", f"{PKI}/etcd/server.crt"),
    "2380": ("etcd", f"{PKI}/etcd/peer.crt"),
    "6443": ("kube-apiserver", f"{PKI}/apiserver.crt"),
    "10257": ("kube-controller-manager", f"{PKI}/controller-manager.crt"),
    "10259": ("kube-scheduler", f"{PKI}/scheduler.crt"),
    "10250": ("kubelet", f"{PKI}/kubelet.crt"),
}
NO_SERVER = ("Connection refused", "timed out")
# The checks that must pass for a node's services to start again.
RETURN = ("certs.present", "certs.valid", "certs.chain", "certs.keys", "certs.names", "certs.authorities")


def short_path(path: str) -> str:
    """Return a certificate's path without its standard directory."""
    return path.removeprefix(f"{PKI}/").removeprefix("/etc/kubernetes/").removeprefix(f"{KUBELET_PKI}/")


def days_left(certificate: Certificate, now: float) -> float:
    return (certificate.not_after - now) / DAY


def format_days(days: float) -> str:
    whole = int(abs(days))
    return f"{whole} {plural('day', whole)}"


def _problems_or(problems: Iterable[Verdict], good: str) -> Iterator[Verdict]:
    """Yield the problems, or else an ok verdict with the text `good`, unless that is empty."""
    yield from list(problems) or ([ok(good)] if good else [])


def _files(context: NodeContext) -> tuple[str, ...]:
    """Return the paths of the certificates that the layout installs on a node."""
    layout = context.snapshot.layout
    if context.node.role == "worker":
        return AUTHORITIES[0], leaf_path(layout.kubelet_leaf)
    absent = {"super-admin.conf"}  # kubeadm writes it only on the first node, and users may remove it
    if context.host.without_kubelet:
        absent.add("kubelet")
    if context.snapshot.plan.external_etcd:
        absent |= {name for name in layout.leaves if name.startswith("etcd/")}
    return (*AUTHORITIES, *(leaf_path(name) for name in layout.leaves if name not in absent))


def _readable(context: NodeContext) -> list[Certificate]:
    """Return the layout's certificates that could be read. Any others on the node belong to the user."""
    paths = _files(context)
    return [cert for cert in context.node.certificates if not cert.error and cert.path.partition("#")[0] in paths]


def _count(certificates: list[Certificate], text: str) -> str:
    return f"{len(certificates)} certificates {text}" if certificates else ""


@node_check("certs.present", scope="kubernetes", gate=("after",))
def present(context: NodeContext) -> Iterator[Verdict]:
    """Every CA, certificate and kubeconfig exists and can be read."""
    certificates, remedy = {cert.path: cert for cert in context.node.certificates}, context.remedies
    missing = [path for path in _files(context) if path not in certificates and path != leaf_path(HEALTHCHECK_CLIENT)]
    problems = (
        [fail(f"missing certificates: {join(map(short_path, missing))}", remedy.issue(missing[0]))] if missing else []
    )
    problems += [
        fail(f"{short_path(path)} cannot be read: {cert.error}", remedy.issue(path))
        for path, cert in certificates.items()
        if cert.error
    ]
    return _problems_or(problems, f"{len(certificates)} certificates are present")


@node_check("certs.valid", scope="kubernetes", gate=("after",))
def valid(context: NodeContext) -> Iterator[Verdict]:
    """Every certificate is valid now."""
    certificates, problems, now = _readable(context), [], context.snapshot.taken
    for cert in certificates:
        if cert.not_before > now:
            text = f"{short_path(cert.path)} is not valid for another {(cert.not_before - now) / DAY:.1f} days"
            problems.append(fail(text, "Check the clocks on the nodes and on this host."))
        elif cert.not_after <= now:
            text = f"{short_path(cert.path)} expired {format_days(days_left(cert, now))} ago"
            problems.append(fail(text, context.remedies.recover(cert.path)))
    return _problems_or(problems, _count(certificates, "are valid"))


@node_check("certs.expiry", scope="kubernetes")
def expiry(context: NodeContext) -> Iterator[Verdict]:
    """No certificate expires within 30 days. The check fails at 7 days."""
    problems, now, remedy = [], context.snapshot.taken, context.remedies
    unexpired = sorted((left, cert.path) for cert in _readable(context) if (left := days_left(cert, now)) > 0)
    for left, path in unexpired:
        if left <= WARN_DAYS:
            text = f"{short_path(path)} expires in {format_days(left)}"
            hint = remedy.replace_ca() if path in AUTHORITIES else remedy.renew(path)
            problems.append(fail(text, hint) if left <= FAIL_DAYS else warn(text, hint))
    first = f"{short_path(unexpired[0][1])} expires first, in {format_days(unexpired[0][0])}" if unexpired else ""
    return _problems_or(problems, first)


@node_check("certs.chain", scope="kubernetes", gate=("after",))
def chain(context: NodeContext) -> Iterator[Verdict]:
    """Every certificate is signed by the CA on its node."""
    certificates, problems = _readable(context), []
    for cert in certificates:
        if cert.signed_by != (wanted := ca_file_of(cert.path)):
            signer = short_path(cert.signed_by) or "a CA that is not on this node"
            text = f"{short_path(cert.path)} is signed by {signer}, not by {short_path(wanted)}"
            problems.append(fail(text, context.remedies.issue(cert.path)))
    return _problems_or(problems, _count(certificates, "are signed by their CA"))


@node_check("certs.keys", scope="kubernetes", gate=("after",))
def keys(context: NodeContext) -> Iterator[Verdict]:
    """Every private key matches its certificate. A CA's key may be stored elsewhere."""
    certificates = _readable(context)
    descriptions = {"mismatch": "does not match", "absent": "is missing", "unreadable": "cannot be read"}
    problems = [
        fail(
            f"the private key for {short_path(cert.path)} {descriptions[cert.key]}",
            context.remedies.issue(cert.path),
        )
        for cert in certificates
        if cert.key in descriptions and not (cert.authority and cert.key == "absent")
    ]
    matching = [cert for cert in certificates if cert.key == "match"]
    return _problems_or(problems, f"private keys match their certificates ({len(matching)})" if certificates else "")


@node_check("certs.names", scope="kubernetes", gate=("after",))
def names(context: NodeContext) -> Iterator[Verdict]:
    """The SANs of the serving certificates include every address that clients use."""
    certificates, plan, address = (
        {cert.path: cert for cert in _readable(context)},
        context.snapshot.plan,
        context.node.address,
    )
    wanted = {
        f"{PKI}/apiserver.crt": {address, plan.endpoint_host, plan.service_address, *plan.extra_sans},
        f"{PKI}/etcd/server.crt": {address, "127.0.0.1"},
        f"{PKI}/etcd/peer.crt": {address},
        f"{PKI}/kubelet.crt": {address},
    }
    if context.snapshot.layout.managed:
        wanted[f"{PKI}/apiserver.crt"].add("127.0.0.1")  # cpkit's own probes connect to this address
    lacking = {
        path: sorted(names - set(certificates[path].sans)) for path, names in wanted.items() if path in certificates
    }
    problems = [
        fail(f"{short_path(path)} has no SAN for {join(names)}", context.remedies.issue(path))
        for path, names in lacking.items()
        if names
    ]
    return _problems_or(problems, "certificates have all required SANs" if certificates else "")


@node_check("certs.served", scope="kubernetes", gate=("after",))
def served(context: NodeContext) -> Iterator[Verdict]:
    """Every running service has loaded the certificate on disk."""
    disk = {cert.path: cert.fingerprint for cert in _readable(context)}
    remedy, loaded = context.remedies, []
    problems = [
        warn(
            f"{name} still uses the certificate from before the renewal",
            f"Before the old certificate expires: {remedy.restart(name, context.node.name)}",
        )
        for name in context.host.outdated
    ]
    for port, (unit, path) in SERVERS.items():
        state = context.host.units.get(unit)
        if state is None or not state.running or path not in disk:
            continue  # node.units and certs.present report it
        presented = context.node.served.get(port)
        if presented is None:
            why, hint = context.host.missing.get(f"served:{port}", "not read"), f"On the node: {remedy.logs(unit)}"
            problems.append(unknown(f"cannot read the certificate that {unit} serves on port {port}: {why}", hint))
        elif presented.fingerprint != disk[path]:
            hint = f"It should reload within a minute. If it does not: {remedy.restart(unit, context.node.name)}"
            problems.append(fail(f"{unit} on port {port} has not loaded {short_path(path)}", hint))
        else:
            loaded.append(port)
    ports = f"{plural('port', len(loaded))} {join(loaded)}"
    return _problems_or(problems, f"served certificates match the files on disk ({ports})" if loaded else "")


@node_check("certs.accepted", gate=("after",))
def accepted(context: NodeContext) -> Iterator[Verdict]:
    """Every reachable server accepts the client certificates."""
    clients = context.host.clients
    refused = {name: probe.error or f"HTTP {probe.status}" for name, probe in clients.items() if is_refused(probe)}
    good = sum(probe.ok for probe in clients.values())
    problems = [
        fail(f"client certificate {name} was rejected: {why}", context.remedies.renew(name))
        for name, why in refused.items()
    ]
    return _problems_or(problems, f"{good} client certificates are accepted" if good else "")


def is_refused(probe: Probe) -> bool:
    """Whether a server rejected a credential. An unreachable server proves nothing about it."""
    return probe.status in {401, 403} or (not probe.status and not any(text in probe.error for text in NO_SERVER))


@node_check("certs.memory")
def memory(context: NodeContext) -> Iterator[Verdict]:
    """The in-memory loopback certificate that kube-apiserver creates at startup does not expire within 60 days."""
    presented, serving = context.node.served.get("loopback"), context.node.served.get("6443")
    if presented is None or (serving and presented.fingerprint == serving.fingerprint):
        return
    left = days_left(presented, context.snapshot.taken)
    text = f"kube-apiserver's loopback certificate expires in {format_days(left)}"
    hint = f"Restart the API server to renew it: {context.remedies.restart('kube-apiserver', context.node.name)}"
    yield ok(text) if left > MEMORY_DAYS else fail(text, hint) if left <= FAIL_DAYS else warn(text, hint)


@check("certs.authorities")
def authorities(snapshot: Snapshot) -> Iterator[Verdict]:
    """All nodes have the same CAs. During a rotation, one shared CA is enough."""
    by_node: dict[str, dict[str, set[str]]] = {}
    for name, node in snapshot.control_plane.items():
        for cert in node.certificates:
            if cert.path in AUTHORITIES and not cert.error:
                by_node.setdefault(name, {}).setdefault(cert.path, set()).add(cert.fingerprint)
    problems = []
    for name, mine in by_node.items():
        for path, fingerprints in mine.items():
            others = [theirs[path] for other, theirs in by_node.items() if other != name and path in theirs]
            disagreeing = sum(fingerprints.isdisjoint(other) for other in others)
            if disagreeing * 2 > len(others) or (disagreeing and len(others) == 1):
                hint = "The file is from another cluster or was edited. Copy the CA and its key from another node."
                problems.append(fail(f"{short_path(path)} differs from the CA on the other nodes", hint, node=name))
    return _problems_or(problems, f"{join(by_node)} have the same CAs" if by_node else "")


@check("certs.rotation", own=True)
def rotation(snapshot: Snapshot) -> Iterator[Verdict]:
    """No rotation of a CA or of the service account key is unfinished."""
    states = [facts.host.rotation for facts in snapshot.control_plane.values() if facts.host and facts.host.rotation]
    if unfinished := tuple(name for name in CA_NAMES if any(name in state.new for state in states)):
        what = join(WORDS[name] for name in unfinished)
        yield warn(f"unfinished rotation of {what}", f"Finish it: cpkit rotate-certs {option_names(unfinished)}")
    elif states:
        yield ok("no CA rotation is in progress")


def judge_handshakes(by_node: Mapping[str, tuple[Handshake, ...] | str], stage: Stage) -> tuple[Finding, ...]:
    """Check handshakes against a CA rotation stage. Old credentials must work until the last stage."""
    findings = []
    for node, handshakes in by_node.items():
        if isinstance(handshakes, str):
            findings.append(Finding("rotation.handshakes", node, "unknown", handshakes, NODE_HINT))
            continue
        for handshake in handshakes:
            wanted = stage != "distrust" if handshake.generation == "old" else stage != "trust" or not handshake.shows
            probe, what = handshake.probe, f"{handshake.name}, {handshake.generation} credentials"
            accepted = bool(probe.status) if handshake.shows else probe.ok
            refused = "CERTIFICATE_VERIFY_FAILED" in probe.error if handshake.shows else is_refused(probe)
            level: Level = "unknown" if accepted == refused else "ok" if accepted == wanted else "fail"
            text = f"{what}: {'accepted' if accepted else 'rejected'}"
            if level != "ok":
                why = probe.error or f"HTTP {probe.status}"
                text = f"{what}: should be {'accepted' if wanted else 'rejected'}, but got {why}"
            findings.append(
                Finding("rotation.handshakes", node, level, text, "" if level == "ok" else "See: cpkit health")
            )
    return tuple(findings)


Kind = Literal["leaf", "ca", "kubeconfig", "key", "memory", "unknown"]
Use = Literal["yes", "no", "unknown", ""]
KINDS: tuple[Kind, ...] = ("leaf", "kubeconfig", "ca", "key", "memory", "unknown")

# What each file is used for, by its short name.
USERS = {
    "apiserver": "API server → clients",
    "apiserver-kubelet-client": "API server → kubelets",
    "apiserver-etcd-client": "API server → etcd",
    "front-proxy-client": "API server → add-ons",
    HEALTHCHECK_CLIENT: "cpkit → API",
    "controller-manager": "controller manager",
    "controller-manager.conf": "controller manager",
    "scheduler": "scheduler",
    "scheduler.conf": "scheduler",
    "etcd/server": "etcd → clients",
    "etcd/peer": "etcd ↔ etcd",
    "etcd/healthcheck-client": "cpkit, etcdctl → etcd",
    "kubelet": "kubelet ↔ API server",
    "kubelet-client-current.pem": "kubelet → API server",
    "kubelet-server-current.pem": "API server → kubelet",
    "admin.conf": "administrators → API",
    "admin.conf CA": "administrators",
    "super-admin.conf": "administrators, without RBAC",
    "ca": "API and its clients",
    "front-proxy-ca": "add-ons",
    "etcd/ca": "etcd and its clients",
    "sa.key": "tokens",
    "balancer CA": "HAProxy → API server",
    "loopback": "API server → itself",
}


@dataclass(frozen=True)
class Credential:
    """A certificate or a key on a node."""

    node: str
    name: str  # kubeadm's name for it
    kind: Kind
    path: str = ""
    subject: str = ""
    issuer: str = ""
    sans: tuple[str, ...] = ()
    serial: str = ""
    fingerprint: str = ""
    not_before: float = 0.0
    not_after: float = 0.0
    days_left: float | None = None
    used_by: str = ""
    key: str = ""  # match, mismatch, absent, unreadable
    signed_by: str = ""
    own_ca: str = ""  # the CA that should have signed it; empty if any CA will do
    ports: tuple[str, ...] = ()  # the ports on which it is served
    served: Use = ""  # whether the service has loaded it
    accepted: Use = ""  # whether servers accept it
    error: str = ""  # why it is unknown

    @property
    def level(self) -> Level:
        if self.error:
            return "unknown" if self.kind == "unknown" else "fail"
        bad_key = self.key in {"mismatch", "unreadable"} or (self.key == "absent" and self.kind != "ca")
        if bad_key or self.foreign or "no" in {self.served, self.accepted} or self._ends_within(FAIL_DAYS):
            return "fail"
        if "unknown" in {self.served, self.accepted}:
            return "unknown"
        return "warn" if self._ends_within(MEMORY_DAYS if self.kind == "memory" else WARN_DAYS) else "ok"

    @property
    def foreign(self) -> bool:
        """Whether it is signed by the wrong CA."""
        return self.own_ca not in {"", self.signed_by}

    def _ends_within(self, days: float) -> bool:
        return self.days_left is not None and self.days_left <= days


# The checks that `cpkit certs` shows.
CREDENTIAL_CHECKS = (
    "node.reachable",
    *(name for name in CHECKS if name.startswith("certs.")),
    "api.trust",
    "api.tokens",
    "api.encryption",
    "lb.trust",
)


def credentials(snapshot: Snapshot) -> tuple[Credential, ...]:
    """List the credentials on all nodes. An unreachable node gets a single entry with the error."""
    entries = [credential for node in snapshot.nodes.values() for credential in _on(node, snapshot.taken)]
    order = {entry.name: position for position, entry in reversed(list(enumerate(entries)))}
    return tuple(sorted(entries, key=lambda entry: (KINDS.index(entry.kind), order[entry.name])))


def first_to_expire(entries: tuple[Credential, ...]) -> Credential | None:
    expiring = [entry for entry in entries if entry.days_left is not None]
    return min(expiring, key=lambda entry: entry.days_left or 0.0, default=None)


def _on(node: NodeFacts, now: float) -> Iterator[Credential]:
    if node.host is None:
        yield Credential(node.name, "everything", "unknown", error=node.error)
        return
    if reason := node.host.missing.get("certificates"):
        yield Credential(node.name, "certificates", "unknown", error=reason)
    for certificate in node.certificates:
        path = node.host.moved.get(certificate.path, certificate.path)
        yield replace(_certificate(node, certificate, now), path=path)
    for path, key in node.host.keys.items():
        name = short_path(path) if path.startswith(PKI) else f"encryption key {path.partition('#')[2]}"
        used_by = USERS.get(name, "Secrets")
        state = "" if key.state == "present" else key.state
        yield Credential(node.name, name, "key", path, fingerprint=key.fingerprint, used_by=used_by, key=state)
    loopback, serving = node.served.get("loopback"), node.served.get("6443")
    if loopback and (not serving or loopback.fingerprint != serving.fingerprint):
        yield _described(node, "loopback", "memory", loopback, now)


def _certificate(node: NodeFacts, certificate: Certificate, now: float) -> Credential:
    name = _name(certificate.path)
    kind: Kind = "ca" if certificate.authority else "kubeconfig" if name.endswith(".conf") else "leaf"
    if certificate.error:
        return Credential(node.name, name, kind, certificate.path, error=certificate.error)
    return _described(node, name, kind, certificate, now)


def _described(node: NodeFacts, name: str, kind: Kind, certificate: Certificate, now: float) -> Credential:
    ports = tuple(port for port, (_, path) in SERVERS.items() if path == certificate.path)
    checked = certificate.path in AUTHORITIES or kind in {"leaf", "kubeconfig"}
    return Credential(
        node=node.name,
        name=name,
        kind=kind,
        path=certificate.path,
        subject=certificate.subject,
        issuer=certificate.issuer,
        sans=certificate.sans,
        serial=certificate.serial,
        fingerprint=certificate.fingerprint,
        not_before=certificate.not_before,
        not_after=certificate.not_after,
        days_left=days_left(certificate, now),
        used_by=USERS.get(name, ""),
        key=certificate.key if checked else "",
        own_ca=short_path(ca_file_of(certificate.path)) if checked else "",
        signed_by=short_path(certificate.signed_by),
        ports=ports,
        served=_served(node, certificate, ports),
        accepted=_accepted(node, name),
    )


def _served(node: NodeFacts, certificate: Certificate, ports: tuple[str, ...]) -> Use:
    if not ports:
        return ""
    if any(port not in node.served for port in ports):
        return "unknown"
    return "yes" if all(node.served[port].fingerprint == certificate.fingerprint for port in ports) else "no"


def _accepted(node: NodeFacts, name: str) -> Use:
    probe = node.host.clients.get(name) if node.host else None
    if probe is None:
        return ""
    if probe.ok:
        return "yes"
    return "no" if is_refused(probe) else "unknown"


def _name(path: str) -> str:
    if path.endswith("#certificate-authority"):
        return f"{short_path(path).partition('#')[0]} CA"
    return "balancer CA" if path.startswith("/etc/haproxy") else short_path(path).removesuffix(".crt")

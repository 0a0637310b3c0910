"""Check certificates, keys and CA rotation."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from cpkit.health.checks import (
    CHECKS,
    NODE_HINT,
    Finding,
    Level,
    NodeSeen,
    Verdict,
    check,
    fail,
    node_check,
    ok,
    unknown,
    warn,
)
from cpkit.layout.paths import KUBELET_PKI
from cpkit.pki.authorities import AUTHORITIES, PKI, ca_file_of
from cpkit.pki.ca_rotation import CA_NAMES, WORDS, Stage, option_names
from cpkit.pki.leaves import HEALTHCHECK_CLIENT, leaf_path
from cpkit.snapshot.handshakes import Handshake
from cpkit.snapshot.model import Certificate, NodeFacts, Probe, Snapshot
from cpkit.text import join, plural

DAY = 86400.0
WARN_DAYS, FAIL_DAYS = 30, 7
MEMORY_DAYS = 60  # a certificate in memory needs a restart, so it is reported earlier
# Port -> the unit that serves there, and the file it serves.
SERVERS = {
    "2379": ("etcd", f"{PKI}/etcd/server.crt"),
    "2380": ("etcd", f"{PKI}/etcd/peer.crt"),
    "6443": ("kube-apiserver", f"{PKI}/apiserver.crt"),
    "10257": ("kube-controller-manager", f"{PKI}/controller-manager.crt"),
    "10259": ("kube-scheduler", f"{PKI}/scheduler.crt"),
    "10250": ("kubelet", f"{PKI}/kubelet.crt"),
}
NO_SERVER = ("Connection refused", "timed out")
# What a node needs on its disk for its services to start again.
RETURN = ("certs.present", "certs.valid", "certs.chain", "certs.keys", "certs.names", "certs.authorities")


def short_path(path: str) -> str:
    """A path without the directories of kubeadm's certificates."""
    return path.removeprefix(f"{PKI}/").removeprefix("/etc/kubernetes/").removeprefix(f"{KUBELET_PKI}/")


def days_left(certificate: Certificate, now: float) -> float:
    return (certificate.not_after - now) / DAY


def format_days(days: float) -> str:
    whole = int(abs(days))
    return f"{whole} {plural('day', whole)}"


def _problems_or(problems: Iterable[Verdict], good: str) -> Iterator[Verdict]:
    """All problems; without any, that all is well, unless there is nothing to say."""
    found = list(problems)
    yield from found or ([ok(good)] if good else [])


def _files(seen: NodeSeen) -> tuple[str, ...]:
    """Return the paths of the certificates that the layout installs on a node."""
    layout = seen.snapshot.layout
    if seen.node.role == "worker":
        return AUTHORITIES[0], leaf_path(layout.kubelet_leaf)
    absent = {"super-admin.conf"}  # kubeadm writes it only on the first node, and users may remove it
    if seen.host.without_kubelet:
        absent.add("kubelet")
    if seen.snapshot.plan.external_etcd:
        absent |= {name for name in layout.leaves if name.startswith("etcd/")}
    return (*AUTHORITIES, *(leaf_path(name) for name in layout.leaves if name not in absent))


def _readable(seen: NodeSeen) -> list[Certificate]:
    """Those that can be read; others on a node are the user's own."""
    ours = _files(seen)
    return [each for each in seen.node.certificates if not each.error and each.path.partition("#")[0] in ours]


def _count(certificates: list[Certificate], text: str) -> str:
    return f"{len(certificates)} certificates {text}" if certificates else ""


@node_check("certs.present", scope="kubernetes", gate=("after",))
def present(seen: NodeSeen) -> Iterator[Verdict]:
    """Every CA, certificate and kubeconfig exists and can be read."""
    found, remedy = {each.path: each for each in seen.node.certificates}, seen.snapshot.layout.remedies
    missing = [path for path in _files(seen) if path not in found and path != leaf_path(HEALTHCHECK_CLIENT)]
    problems = (
        [fail(f"missing certificates: {join(map(short_path, missing))}", remedy.issue(missing[0]))] if missing else []
    )
    problems += [
        fail(f"{short_path(path)} cannot be read: {each.error}", remedy.issue(path))
        for path, each in found.items()
        if each.error
    ]
    return _problems_or(problems, f"{len(found)} certificates are present")


@node_check("certs.valid", scope="kubernetes", gate=("after",))
def valid(seen: NodeSeen) -> Iterator[Verdict]:
    """Every certificate is valid now."""
    certificates, problems, now = _readable(seen), [], seen.snapshot.taken
    for each in certificates:
        if each.not_before > now:
            text = f"{short_path(each.path)} is not valid for another {(each.not_before - now) / DAY:.1f} days"
            problems.append(fail(text, "Check the clocks on the nodes and on this host."))
        elif each.not_after <= now:
            text = f"{short_path(each.path)} expired {format_days(days_left(each, now))} ago"
            problems.append(fail(text, seen.snapshot.layout.remedies.recover(each.path)))
    return _problems_or(problems, _count(certificates, "are valid"))


@node_check("certs.expiry", scope="kubernetes")
def expiry(seen: NodeSeen) -> Iterator[Verdict]:
    """No certificate expires within 30 days. The check fails at 7 days."""
    problems, now, remedy = [], seen.snapshot.taken, seen.snapshot.layout.remedies
    lasting = sorted((left, each.path) for each in _readable(seen) if (left := days_left(each, now)) > 0)
    for left, path in lasting:
        if left <= WARN_DAYS:
            text = f"{short_path(path)} expires in {format_days(left)}"
            hint = remedy.replace_ca() if path in AUTHORITIES else remedy.renew(path)
            problems.append(fail(text, hint) if left <= FAIL_DAYS else warn(text, hint))
    first = f"{short_path(lasting[0][1])} expires first, in {format_days(lasting[0][0])}" if lasting else ""
    return _problems_or(problems, first)


@node_check("certs.chain", scope="kubernetes", gate=("after",))
def chain(seen: NodeSeen) -> Iterator[Verdict]:
    """Every certificate is signed by the CA on its node."""
    certificates, problems = _readable(seen), []
    for each in certificates:
        if each.signed_by != (wanted := ca_file_of(each.path)):
            by = short_path(each.signed_by) or "a CA that is not on this node"
            text = f"{short_path(each.path)} is signed by {by}, not by {short_path(wanted)}"
            problems.append(fail(text, seen.snapshot.layout.remedies.issue(each.path)))
    return _problems_or(problems, _count(certificates, "are signed by their CA"))


@node_check("certs.keys", scope="kubernetes", gate=("after",))
def keys(seen: NodeSeen) -> Iterator[Verdict]:
    """Every private key matches its certificate. A CA's key may be stored elsewhere."""
    certificates = _readable(seen)
    words = {"mismatch": "does not match", "absent": "is missing", "unreadable": "cannot be read"}
    problems = [
        fail(
            f"the private key for {short_path(each.path)} {words[each.key]}",
            seen.snapshot.layout.remedies.issue(each.path),
        )
        for each in certificates
        if each.key in words and not (each.authority and each.key == "absent")
    ]
    matching = [each for each in certificates if each.key == "match"]
    return _problems_or(problems, f"private keys match their certificates ({len(matching)})" if certificates else "")


@node_check("certs.names", scope="kubernetes", gate=("after",))
def names(seen: NodeSeen) -> Iterator[Verdict]:
    """The SANs of the serving certificates include every address that clients use."""
    found, plan, address = {each.path: each for each in _readable(seen)}, seen.snapshot.plan, seen.node.address
    wanted = {
        f"{PKI}/apiserver.crt": {address, plan.endpoint_host, plan.service_address, *plan.extra_sans},
        f"{PKI}/etcd/server.crt": {address, "127.0.0.1"},
        f"{PKI}/etcd/peer.crt": {address},
        f"{PKI}/kubelet.crt": {address},
    }
    if seen.snapshot.layout.managed:
        wanted[f"{PKI}/apiserver.crt"].add("127.0.0.1")  # cpkit asks there
    lacking = {path: sorted(names - set(found[path].sans)) for path, names in wanted.items() if path in found}
    problems = [
        fail(f"{short_path(path)} has no SAN for {join(names)}", seen.snapshot.layout.remedies.issue(path))
        for path, names in lacking.items()
        if names
    ]
    return _problems_or(problems, "certificates have all required SANs" if found else "")


@node_check("certs.served", scope="kubernetes", gate=("after",))
def served(seen: NodeSeen) -> Iterator[Verdict]:
    """Every running service has loaded the certificate on disk."""
    disk = {each.path: each.fingerprint for each in _readable(seen)}
    remedy, loaded = seen.snapshot.layout.remedies, []
    problems = [
        warn(
            f"{name} still uses the certificate from before the renewal",
            f"Before the old certificate expires: {remedy.restart(name, seen.node.name)}",
        )
        for name in seen.host.outdated
    ]
    for port, (unit, path) in SERVERS.items():
        state = seen.host.units.get(unit)
        if state is None or not state.running or path not in disk:
            continue  # node.units and certs.present report it
        shown = seen.node.served.get(port)
        if shown is None:
            why, hint = seen.host.missing.get(f"served:{port}", "not read"), f"On the node: {remedy.logs(unit)}"
            problems.append(unknown(f"cannot read the certificate that {unit} serves on port {port}: {why}", hint))
        elif shown.fingerprint != disk[path]:
            hint = f"It should reload within a minute. If it does not: {remedy.restart(unit, seen.node.name)}"
            problems.append(fail(f"{unit} on port {port} has not loaded {short_path(path)}", hint))
        else:
            loaded.append(port)
    ports = f"{plural('port', len(loaded))} {join(loaded)}"
    return _problems_or(problems, f"served certificates match the files on disk ({ports})" if loaded else "")


@node_check("certs.accepted", gate=("after",))
def accepted(seen: NodeSeen) -> Iterator[Verdict]:
    """Every reachable server accepts the client certificates."""
    clients = seen.host.clients
    refused = {name: probe.error or f"HTTP {probe.status}" for name, probe in clients.items() if is_refused(probe)}
    good = sum(probe.ok for probe in clients.values())
    problems = [
        fail(f"client certificate {name} was rejected: {why}", seen.snapshot.layout.remedies.renew(name))
        for name, why in refused.items()
    ]
    return _problems_or(problems, f"{good} client certificates are accepted" if good else "")


def is_refused(probe: Probe) -> bool:
    """Whether a server refused a credential. One that does not answer says nothing about it."""
    return probe.status in {401, 403} or (not probe.status and not any(text in probe.error for text in NO_SERVER))


@node_check("certs.memory")
def memory(seen: NodeSeen) -> Iterator[Verdict]:
    """The in-memory loopback certificate that kube-apiserver creates at startup does not expire within 60 days."""
    shown, serving = seen.node.served.get("loopback"), seen.node.served.get("6443")
    if shown is None or (serving and shown.fingerprint == serving.fingerprint):
        return
    left = days_left(shown, seen.snapshot.taken)
    text = f"kube-apiserver's loopback certificate expires in {format_days(left)}"
    hint = f"Only a restart renews it: {seen.snapshot.layout.remedies.restart('kube-apiserver', seen.node.name)}"
    yield ok(text) if left > MEMORY_DAYS else fail(text, hint) if left <= FAIL_DAYS else warn(text, hint)


@check("certs.authorities")
def authorities(snapshot: Snapshot) -> Iterator[Verdict]:
    """All nodes have the same CAs. During a rotation, one shared CA is enough."""
    held: dict[str, dict[str, set[str]]] = {}
    for name, node in snapshot.control_plane.items():
        for each in node.certificates:
            if each.path in AUTHORITIES and not each.error:
                held.setdefault(name, {}).setdefault(each.path, set()).add(each.fingerprint)
    problems = []
    for name, mine in held.items():
        for path, prints in mine.items():
            others = [theirs[path] for other, theirs in held.items() if other != name and path in theirs]
            strangers = sum(prints.isdisjoint(other) for other in others)
            if strangers * 2 > len(others) or (strangers and len(others) == 1):
                hint = "The file is from another cluster or was edited. Copy the CA and its key from another node."
                problems.append(fail(f"{short_path(path)} differs from the CA on the other nodes", hint, node=name))
    return _problems_or(problems, f"{join(held)} have the same CAs" if held else "")


@check("certs.rotation", own=True)
def rotation(snapshot: Snapshot) -> Iterator[Verdict]:
    """No rotation of a CA or of the service account key is unfinished."""
    held = [facts.host.rotation for facts in snapshot.control_plane.values() if facts.host and facts.host.rotation]
    if unfinished := tuple(name for name in CA_NAMES if any(name in each.new for each in held)):
        what = join(WORDS[name] for name in unfinished)
        yield warn(f"unfinished rotation of {what}", f"Finish it: cpkit rotate-certs {option_names(unfinished)}")
    elif held:
        yield ok("no CA rotation is in progress")


def judge_handshakes(seen: Mapping[str, tuple[Handshake, ...] | str], stage: Stage) -> tuple[Finding, ...]:
    """Compare handshakes with what a stage promises. Clients with only old credentials work until the last one."""
    found = []
    for node, handshakes in seen.items():
        if isinstance(handshakes, str):
            found.append(Finding("rotation.handshakes", node, "unknown", handshakes, NODE_HINT))
            continue
        for each in handshakes:
            wanted = stage != "distrust" if each.generation == "old" else stage != "trust" or not each.shows
            probe, what = each.probe, f"{each.name}, {each.generation} credentials"
            accepted = bool(probe.status) if each.shows else probe.ok
            refused = "CERTIFICATE_VERIFY_FAILED" in probe.error if each.shows else is_refused(probe)
            level: Level = "unknown" if accepted == refused else "ok" if accepted == wanted else "fail"
            text = f"{what}: {'accepted' if accepted else 'rejected'}"
            if level != "ok":
                why = probe.error or f"HTTP {probe.status}"
                text = f"{what}: should be {'accepted' if wanted else 'rejected'}, but got {why}"
            found.append(
                Finding("rotation.handshakes", node, level, text, "" if level == "ok" else "See: cpkit health")
            )
    return tuple(found)


Kind = Literal["leaf", "ca", "kubeconfig", "key", "memory", "unknown"]
Use = Literal["yes", "no", "unknown", ""]
KINDS: tuple[Kind, ...] = ("leaf", "kubeconfig", "ca", "key", "memory", "unknown")

# Who uses a file, by its short name.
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
    name: str  # as kubeadm calls it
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
    own_ca: str = ""  # that should have signed it; empty where any may
    ports: tuple[str, ...] = ()  # where it is served
    served: Use = ""  # whether the service has loaded it
    accepted: Use = ""  # whether servers accept it
    error: str = ""  # why it is unknown

    @property
    def level(self) -> Level:
        if self.error:
            return "unknown" if self.kind == "unknown" else "fail"
        spoiled = self.key in {"mismatch", "unreadable"} or (self.key == "absent" and self.kind != "ca")
        if spoiled or self.foreign or "no" in {self.served, self.accepted} or self._ends_within(FAIL_DAYS):
            return "fail"
        if "unknown" in {self.served, self.accepted}:
            return "unknown"
        return "warn" if self._ends_within(MEMORY_DAYS if self.kind == "memory" else WARN_DAYS) else "ok"

    @property
    def foreign(self) -> bool:
        """Whether it is signed by another CA than it should be."""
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
    """Every credential on every node. A node that did not answer has one entry that says so."""
    found = [credential for node in snapshot.nodes.values() for credential in _on(node, snapshot.taken)]
    order = {each.name: place for place, each in reversed(list(enumerate(found)))}
    return tuple(sorted(found, key=lambda each: (KINDS.index(each.kind), order[each.name])))


def first_to_expire(found: tuple[Credential, ...]) -> Credential | None:
    ending = [each for each in found if each.days_left is not None]
    return min(ending, key=lambda each: each.days_left or 0.0, default=None)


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

"""Replace CAs and the service account key in three stages: trust, issue and distrust."""

import base64
import json
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from math import inf, isfinite
from pathlib import Path
from typing import Any, Literal

from cryptography.hazmat.primitives import hashes

from cpkit.availability import Monitor
from cpkit.change.frame import monitored, open_change
from cpkit.change.leaves import collect_from_all
from cpkit.change.passes import collect_and_log_leader, run_passes
from cpkit.change.plays import Plays
from cpkit.change.rolling import Halt, Pass, stop_after_node
from cpkit.errors import CpkitError, Refused, Unreachable
from cpkit.health.certificates import judge_handshakes
from cpkit.health.checks import raise_blocking, wait_until_healthy
from cpkit.inventory.cluster import Cluster, Endpoint, Node
from cpkit.kube import Api, admin_api, check_kubeconfig_path, kubectl, with_authority, write_kubeconfig
from cpkit.pki.authorities import PUBLIC_CERTIFICATES, SERVICE_ACCOUNT_PUBLIC, SHARED_FILES, Authorities, ca_file_of
from cpkit.pki.ca_rotation import (
    FILES,
    STAGES,
    WORDS,
    CaSuccession,
    Name,
    Stage,
    begin_ca_rotation,
    kept_path,
    option_names,
    resume_ca_rotation,
)
from cpkit.pki.certificates import Authority, certificate_from_pem, is_issued_by
from cpkit.pki.leaves import ADMIN, LEAF_NAMES, encoded, leaf_path
from cpkit.processes import secrets_descriptor
from cpkit.runs.history import unfinished_target
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot import handshakes
from cpkit.snapshot.in_progress import new_cas
from cpkit.snapshot.leaves import unread_nodes
from cpkit.snapshot.model import NodeFacts, Rotation, Snapshot
from cpkit.ssh import connect, fan_out, read_files
from cpkit.waiting import wait_for

OPERATION = "rotate-authorities"
PLAYBOOK = "rotate_ca.yml"
STAGE_TITLES: Mapping[Stage, str] = {
    "trust": "Trust the old and new keys",
    "issue": "Issue with the new keys",
    "distrust": "Distrust the old keys",
}
ETCD, API, MANAGER, SCHEDULER = "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"
# The CAs that each service reads only at startup, in restart order. Services reload the other CAs by themselves.
READ_AT_START: Mapping[str, frozenset[Name]] = {
    ETCD: frozenset({"etcd"}),
    API: frozenset({"cluster", "etcd", "service_account"}),
    MANAGER: frozenset({"cluster"}),
    SCHEDULER: frozenset({"cluster"}),
}
RESTARTS: Mapping[Stage, Mapping[str, frozenset[Name]]] = {
    "trust": READ_AT_START,
    "issue": {
        API: frozenset({"service_account"}),
        MANAGER: frozenset({"cluster", "service_account"}),
        SCHEDULER: frozenset({"cluster"}),
    },
    "distrust": READ_AT_START,
}
EMBEDDED = f"{ADMIN}#certificate-authority"  # the CA embedded in admin.conf
TIMEOUT = 10.0
HANDSHAKE_TIMEOUT = 180.0  # services reload files within a minute
NODE_USER = "system:node:"
RUN_AGAIN = "Run the same command again to resume."


@dataclass(frozen=True)
class CaPlan:
    names: tuple[Name, ...]
    new: Mapping[Name, str]  # fingerprints of the new CAs that an earlier run created; empty for a new rotation

    @property
    def resumed(self) -> bool:
        return bool(self.new)


def plan_ca_rotation(snapshot: Snapshot, wanted: tuple[Name, ...]) -> CaPlan:
    """Decide whether to start or resume a rotation; raise Refused or Unreachable if neither is safe."""
    for node, why in unread_nodes(snapshot).items():
        hint = snapshot.nodes[node].hint or "cpkit must read the CAs on every node before it replaces one."
        raise Unreachable(f"cannot read the node's CAs: {why}", node=node, hint=hint)
    for node, facts in snapshot.workers.items():
        if facts.host is None and "cluster" in wanted:
            hint = f"{facts.hint}\n  If the host is permanently lost: cpkit node remove {node}"
            raise Unreachable(f"node is unreachable and would miss the new CA: {facts.error}", node=node, hint=hint)
    new = new_cas(snapshot)
    if new and set(new) != set(wanted):
        raise Refused(
            f"another rotation is in progress: {', '.join(WORDS[name] for name in new)}",
            hint=f"Finish it first: cpkit rotate-certs {option_names(tuple(new))}",
        )
    if not new:
        _require_same_cas(snapshot, wanted)
        _require_ca_keys(snapshot, wanted)
    return CaPlan(wanted, new)


def _require_same_cas(snapshot: Snapshot, wanted: tuple[Name, ...]) -> None:
    first, *others = snapshot.control_plane.values()
    for name in FILES:
        for facts in others:
            if trusted_cas(facts, name) != trusted_cas(first, name):
                raise Refused(
                    f"{WORDS[name]} differs between {facts.name} and {first.name}",
                    hint="See: cpkit health. Copy the correct one, with its key, to all nodes. Nothing was changed.",
                )
        if name in wanted and not trusted_cas(first, name):
            raise Refused(f"{WORDS[name]} cannot be read", node=first.name, hint="See: cpkit certs")


def _require_ca_keys(snapshot: Snapshot, wanted: tuple[Name, ...]) -> None:
    paths = {FILES[name][0] for name in wanted if name != "service_account"}
    for facts in snapshot.control_plane.values():
        for ca in facts.certificates:
            if ca.path in paths and ca.key != "match":
                state = {"absent": "is not on the node", "mismatch": "does not match it"}.get(ca.key, "is invalid")
                hint = "cpkit can replace only CAs whose keys are on the nodes. Nothing was changed."
                raise Refused(f"the private key of {ca.path} {state}", node=facts.name, hint=hint)


def trusted_cas(facts: NodeFacts, name: Name) -> tuple[str, ...]:
    """Return the fingerprints that a node trusts for this CA. The first one signs."""
    if name == "service_account":
        return facts.host.rotation.tokens if facts.host and facts.host.rotation else ()
    return tuple(ca.fingerprint for ca in facts.certificates if ca.path == FILES[name][0] and not ca.error)


def stages_reached(trusted: tuple[str, ...], new: str) -> int:
    """Count the stages that a CA file has completed: 0 if it has only the old CA, 3 if it has only the new one."""
    if new not in trusted:
        return 0
    if trusted[0] != new:
        return 1
    return 2 if len(trusted) > 1 else 3


def node_stage(facts: NodeFacts, new: Mapping[Name, str]) -> int:
    return min(stages_reached(trusted_cas(facts, name), fingerprint) for name, fingerprint in new.items())


def is_beyond(snapshot: Snapshot, stage: Stage, new: Mapping[Name, str]) -> bool:
    """Return whether any node is in a later stage, which proves that this stage was completed and verified."""
    number = STAGES.index(stage) + 1
    return any(facts.host is not None and node_stage(facts, new) > number for facts in snapshot.control_plane.values())


def services_to_restart(stage: Stage, names: Iterable[Name]) -> tuple[str, ...]:
    return tuple(unit for unit, causes in RESTARTS[stage].items() if causes & set(names))


def stage_pass(stage: Stage, new: Mapping[Name, str], variables: Mapping[str, object]) -> Pass:
    units, done = services_to_restart(stage, new), stage_done(stage, new)
    variables = {**variables, "ca_rotation_stage": stage, "ca_rotation_restart": list(units)}
    return Pass(STAGE_TITLES[stage], PLAYBOOK, done, variables, tags="nodes", stops_etcd=ETCD in units)


def stage_done(stage: Stage, new: Mapping[Name, str]) -> Callable[[Snapshot, str], bool]:
    """A node is done once it has the stage's files, its services have loaded them, and no rollback copy is left."""
    number = STAGES.index(stage) + 1

    def done(snapshot: Snapshot, node: str) -> bool:
        facts = snapshot.nodes[node]
        reached = node_stage(facts, new)
        if reached != number:
            return reached > number
        rotation = facts.host.rotation if facts.host else None
        embedded = tuple(ca.fingerprint for ca in facts.certificates if ca.path == EMBEDDED)
        return (
            rotation is not None
            and stage not in rotation.kept
            and _services_restarted(facts, rotation, stage, new)
            and ("cluster" not in new or embedded == trusted_cas(facts, "cluster"))
            and (stage == "trust" or _leaves_issued(facts, new))
        )

    return done


def _services_restarted(facts: NodeFacts, rotation: Rotation, stage: Stage, new: Mapping[Name, str]) -> bool:
    units = facts.host.units if facts.host else {}
    for name in services_to_restart(stage, new):
        changed = _last_change(rotation, RESTARTS[stage][name] & new.keys())
        if name not in units or not units[name].running or units[name].started <= changed:
            return False
    return True


def _last_change(rotation: Rotation, names: Iterable[Name]) -> float:
    """Return when the last file that services read changed, in seconds since boot. CA keys only sign, so skip them."""
    paths = [path for name in names for path in FILES[name] if not path.endswith("ca.key")]
    return max(rotation.changed.get(path, inf) for path in paths)


def _leaves_issued(facts: NodeFacts, new: Mapping[Name, str]) -> bool:
    """Return whether the new CAs have issued every leaf certificate."""
    fingerprints = {FILES[name][0]: mark for name, mark in new.items()}
    signers = {certificate.path: certificate.signer for certificate in facts.certificates}
    paths = (path for path in map(leaf_path, LEAF_NAMES) if ca_file_of(path) in fingerprints)
    return all(signers.get(path) == fingerprints[ca_file_of(path)] for path in paths)


def seconds_issuing(snapshot: Snapshot, names: Collection[Name]) -> float:
    """Return the seconds since the last node began issuing with the new CAs, by its own clock; 0 if one is unknown."""
    durations = []
    for facts in snapshot.control_plane.values():
        host = facts.host
        if host is None or host.rotation is None or API not in host.units:
            return 0.0
        began = _last_change(host.rotation, names)
        if "service_account" in names:  # the API server signs tokens with the key that it read at startup
            began = max(began, host.units[API].started)
        durations.append(max(0.0, host.uptime - began))
    return min(durations)


def mark_unread_nodes(snapshot: Snapshot) -> Snapshot:
    """Mark nodes whose CAs could not be read as unreachable."""
    unread = {name: replace(snapshot.nodes[name], host=None, error=why) for name, why in unread_nodes(snapshot).items()}
    return replace(snapshot, nodes={**snapshot.nodes, **unread})


# CAs that are published in Kubernetes API objects.
ROOT_CA_CONFIGMAP = "kube-root-ca.crt"
CLUSTER_INFO = "/api/v1/namespaces/kube-public/configmaps/cluster-info"
EXTENSIONS = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication"
CSRS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
DNS_TIMEOUT = 120.0
PUBLISH_TIMEOUT = 120.0  # kube-controller-manager may have to be elected first


def _wait_for(reason_to_wait: Callable[[], str], unit: str, listener: Listener | None = None) -> None:
    """Wait until `reason_to_wait` returns nothing; after PUBLISH_TIMEOUT, raise Unreachable with the reason."""

    def is_over(why: str) -> bool:
        if why and listener:
            listener.status(why)
        return not why

    if why := wait_for(reason_to_wait, is_over, timeout=PUBLISH_TIMEOUT, pause=1.0):
        raise Unreachable(why, hint=f"On the control-plane nodes, see: journalctl -u {unit}. {RUN_AGAIN}")


def find_service_account(api: Api, issuer: str) -> handshakes.ServiceAccount:
    """Return a service account to sign test tokens for. In a new cluster, it may take a moment to appear."""
    path = "/api/v1/namespaces/kube-system/serviceaccounts/default"
    _wait_for(lambda: "" if api.get(path) else "kube-system has no service account named default", MANAGER)
    return handshakes.ServiceAccount(issuer, "kube-system", "default", api.get(path)["metadata"]["uid"])


def publish_cas(api: Api, bundle: str, listener: Listener) -> None:
    """Wait until every namespace has the CA bundle for its Pods, then update cluster-info for `kubeadm join`."""

    def reason_to_wait() -> str:
        late = namespaces_behind(api, bundle)
        return f"{ROOT_CA_CONFIGMAP} is outdated in {len(late)} namespaces, such as {late[0]}" if late else ""

    _wait_for(reason_to_wait, MANAGER, listener)
    if kubeconfig := (api.get(CLUSTER_INFO) or {}).get("data", {}).get("kubeconfig"):
        changed = with_authority(kubeconfig, encoded(bundle))
        api.request("PATCH", CLUSTER_INFO, {"data": {"kubeconfig": changed}})


def namespaces_behind(api: Api, bundle: str) -> list[str]:
    """Return the namespaces whose Pods would trust anything other than the bundle."""
    published = {
        configmap["metadata"]["namespace"]: split_certificates(configmap["data"].get("ca.crt", ""))
        for configmap in api.items(f"/api/v1/configmaps?fieldSelector=metadata.name={ROOT_CA_CONFIGMAP}")
    }
    namespaces = [item for item in api.items("/api/v1/namespaces") if item["status"]["phase"] != "Terminating"]
    names = [item["metadata"]["name"] for item in namespaces]
    return [name for name in names if published.get(name) != split_certificates(bundle)]


def withdraw_cas(api: Api, distrusted: frozenset[str]) -> None:
    """Make aggregated API servers stop trusting the old CAs.

    API servers add their CAs to a ConfigMap but never remove any, so cpkit deletes it and they recreate it immediately.
    """

    def reason_to_wait() -> str:
        api.request("DELETE", EXTENSIONS)
        time.sleep(1.0)
        trusted = split_certificates("".join((api.get(EXTENSIONS) or {}).get("data", {}).values()))
        problem = "still has an old CA" if trusted & distrusted else "" if trusted else "was not recreated"
        return problem and f"kube-system/extension-apiserver-authentication {problem}"

    _wait_for(reason_to_wait, API)


def split_certificates(bundle: str) -> frozenset[str]:
    return frozenset(PUBLIC_CERTIFICATES.findall(bundle))


# Clients that still need the old CAs.
HOUR = 3600.0
TOKEN_RENEWAL = 25 * HOUR  # the kubelet refreshes a token within a day, and Pods then reload it
AUDIT_LOG = "/var/log/kubernetes/audit.log"
AUDIT_LOG_TAIL = 8 << 20  # bytes
RECENT = 600.0  # seconds
CREDENTIAL = re.compile(r'"X509SHA256=([0-9a-f]{64})"')


@dataclass(frozen=True)
class OldClient:
    """A client that used an old certificate: its user, its address, and how many seconds ago."""

    user: str
    address: str
    seconds: float


def seconds_needed(api: Api, names: Collection[Name]) -> float:
    """Return how long nodes and Pods need the old CAs once the new ones issue, in seconds; 0 without any nodes."""
    if not {"cluster", "service_account"} & set(names) or not api.get("/api/v1/nodes?limit=1")["items"]:
        return 0.0
    return longest_token_life(api.items("/api/v1/pods")) if "service_account" in names else HOUR


def longest_token_life(pods: Iterable[Mapping[str, Any]]) -> float:
    """Return the seconds after which no Pod still uses its current token."""
    lifetimes = [
        source["serviceAccountToken"].get("expirationSeconds", HOUR)
        for pod in pods
        for volume in pod["spec"].get("volumes", ())
        for source in volume.get("projected", {}).get("sources") or ()
        if "serviceAccountToken" in source
    ]
    return float(min(max([HOUR, *lifetimes]), TOKEN_RENEWAL))


def old_clients(cluster: Cluster, snapshot: Snapshot, new: Authority) -> tuple[OldClient, ...]:
    """Return the clients in the audit logs whose certificates are not known to be from the new CA."""
    signer = new.certificate.fingerprint(hashes.SHA256()).hex()
    nodes = (*snapshot.control_plane.values(), *snapshot.workers.values())
    known = {cert.fingerprint for facts in nodes for cert in facts.certificates if cert.signer == signer}
    for csr in admin_api(cluster).items(CSRS):  # kube-controller-manager signs these for kubelets
        issued = certificate_from_pem(base64.b64decode(csr["status"].get("certificate", "")).decode())
        if issued and is_issued_by(issued, new.certificate):
            known.add(issued.fingerprint(hashes.SHA256()).hex())
    logs = fan_out(cluster.control_plane, _read_audit_log, deadline=2 * TIMEOUT).values()
    lines = [line for log in logs if isinstance(log, str) for line in log.splitlines()]
    within = min(RECENT, seconds_issuing(snapshot, ["cluster"]))
    addresses = {*snapshot.plan.control_plane.values(), *snapshot.plan.workers.values()}
    return unknown_clients(lines, known, addresses, snapshot.taken, within=within)


def _read_audit_log(node: Node) -> str:
    with connect(node) as connection:
        result = connection.run(["tail", f"--bytes={AUDIT_LOG_TAIL}", AUDIT_LOG], sudo=True, timeout=TIMEOUT)
    return result.stdout.decode("utf-8", "replace")


def unknown_clients(
    lines: Iterable[str], known: set[str], nodes: set[str], now: float, *, within: float
) -> tuple[OldClient, ...]:
    """Find clients with unknown certificates, ignoring cpkit and the services on the cluster's own nodes."""
    last: dict[tuple[str, str], float] = {}
    for line in lines:
        credential = CREDENTIAL.search(line)
        if not credential or credential[1] in known:
            continue
        try:
            event = json.loads(line)
        except ValueError:  # tail truncates the first line
            continue
        user, address = event["user"]["username"], event["sourceIPs"][0]
        if address != "127.0.0.1" and not (address in nodes and user.startswith(("system:kube-", "system:node:"))):
            at = datetime.fromisoformat(event["requestReceivedTimestamp"]).timestamp()
            last[user, address] = max(at, last.get((user, address), 0.0))
    clients = [OldClient(*client, round(max(0.0, now - at), 1)) for client, at in sorted(last.items())]
    return tuple(client for client in clients if client.seconds <= within)


def refuse_old_kubelets(clients: Iterable[OldClient], inventory: Collection[str]) -> None:
    """Refuse to distrust the old CA while a node outside the inventory may still have a certificate from it."""
    names = [client.user.removeprefix(NODE_USER) for client in clients if client.user.startswith(NODE_USER)]
    if nodes := [name for name in names if name not in inventory]:  # inventory nodes have certificates for both CAs
        raise Refused(
            f"{', '.join(nodes)} may lose API access: it is not in the inventory, and may still need the old CA",
            hint="Add it to the inventory, and run the same command again. If it already has a certificate from\n"
            "  the new CA, or is permanently lost, pass --distrust-now.",
        )


@dataclass(frozen=True)
class RotateCaOptions:
    names: tuple[Name, ...]
    pause: bool | None = None  # pause before distrusting the old keys; None pauses while nodes and Pods need them
    dry_run: bool = False
    allow_degraded: bool = False
    kubeconfig: Path | None = None
    merge: bool = False


@dataclass
class RotateCaResult:
    plan: CaPlan
    directory: Path
    pause: float  # seconds for which the old keys stay trusted after the new ones issue; may be infinite
    proven: int = 0  # handshakes that had the expected result
    paused: bool = False
    until: float = 0.0  # when a paused rotation can continue; 0 means at any time
    old_clients: tuple[OldClient, ...] = ()
    seconds: float = 0.0
    availability: str = ""
    failed: int = 0
    kubeconfig: Path | None = None


def rotate_ca(cluster: Cluster, options: RotateCaOptions, listener: Listener, *, confirm: Confirm) -> RotateCaResult:
    """Replace CAs, or continue an interrupted or paused rotation."""
    if options.kubeconfig:
        check_kubeconfig_path(options.kubeconfig, cluster.name, merge=options.merge)
    with open_change(cluster, OPERATION, listener) as plays:
        run = plays.run
        with plays.step("Read the state of the cluster"):
            snapshot = collect_from_all(cluster)
            plan = plan_ca_rotation(snapshot, options.names)
            done = RotateCaResult(plan, run.directory, _pause_seconds(cluster, snapshot, plan, options.pause))
        if options.dry_run:
            return done
        if not _is_finished(cluster, snapshot, plan):
            confirm(format_ca_plan(cluster, plan, done.pause))
            succession = _load_or_create_cas(cluster, snapshot, plan)
            servers = {node.name: Endpoint(node.address) for node in cluster.control_plane}
            # No admin certificate is valid for the whole rotation, so the monitor keeps no watch open.
            monitor = Monitor(cluster.endpoint, succession.at("issue").cluster.bundle_pem, servers, None).start()
            with monitored(plays, monitor) as observed:
                try:
                    CaRotation(cluster, options, succession, plays, monitor, done).run()
                finally:
                    run.report(
                        authorities=succession.fingerprints,
                        resumed=plan.resumed,
                        proven=done.proven,
                        paused=done.paused,
                        presenting=[asdict(client) for client in done.old_clients],
                    )
            done.availability, done.failed = observed.availability, observed.seen.failed if observed.seen else 0
        if not done.paused:
            run.write("target", names=plan.names)
            run.write("finished")
        if options.kubeconfig:
            write_kubeconfig(cluster, options.kubeconfig, merge=options.merge)
            done.kubeconfig = options.kubeconfig
        done.seconds = time.time() - run.started
        return done


def _pause_seconds(cluster: Cluster, snapshot: Snapshot, plan: CaPlan, wanted: bool | None) -> float:
    if wanted is False or (plan.resumed and is_beyond(snapshot, "issue", plan.new)):
        return 0.0
    return inf if wanted else seconds_needed(admin_api(cluster), plan.names)


def _is_finished(cluster: Cluster, snapshot: Snapshot, plan: CaPlan) -> bool:
    """Return whether an earlier run completed the rotation but was killed before recording that."""
    if plan.resumed:  # copies of the old CAs are still on the nodes
        return False
    earlier = unfinished_target(cluster.name, OPERATION) or {}
    new = earlier.get("new", {})
    return set(new) == set(plan.names) and all(
        trusted_cas(facts, name) == (new[name],) for facts in snapshot.control_plane.values() for name in plan.names
    )


def _load_or_create_cas(cluster: Cluster, snapshot: Snapshot, plan: CaPlan) -> CaSuccession:
    """Read the old and new CAs from a node that has them. For a new rotation, create the new CAs in memory."""
    complete = [
        node
        for node in cluster.control_plane
        if (host := snapshot.nodes[node.name].host) and host.rotation and set(host.rotation.new) >= set(plan.new)
    ]
    paths = [*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC]
    if plan.resumed:
        paths += [kept_path(path, age) for name in plan.names for path in FILES[name] for age in ("old", "new")]
    with connect(complete[0]) as connection:
        held = {path: data.decode() for path, data in read_files(connection, paths, timeout=TIMEOUT).items()}
    try:
        if plan.resumed:
            return resume_ca_rotation(held, plan.names)
        old, spec = Authorities.from_files(held), cluster.spec
        return begin_ca_rotation(old, plan.names, key_type=spec.pki_key_type, ca_days=spec.pki_ca_days)
    except ValueError as error:
        raise Refused(f"{error}", node=complete[0].name, hint="See: cpkit certs. Nothing was changed.") from error


def format_ca_plan(cluster: Cluster, plan: CaPlan, pause: float) -> str:
    head = "resuming the replacement of" if plan.resumed else "this replaces"
    lines = [f"{cluster.name}: {head} {', '.join(WORDS[name] for name in plan.names)}"]
    for number, stage in enumerate(STAGES, 1):
        units = ", ".join(services_to_restart(stage, plan.names)) or "nothing"
        lines.append(f"  {number}. {STAGE_TITLES[stage].lower()}, one node at a time; restarts on each node: {units}")
        if stage == "issue" and pause == inf:
            lines.append("     then pause; to continue, run the same command without --pause-before-distrust")
        elif stage == "issue" and pause:
            lines.append(f"     then pause for {pause / HOUR:.2g} h, so that nodes and Pods can load the new keys;")
            lines.append("     to continue, run the same command again, or skip the pause with --distrust-now")
    lines.append("  After each stage, handshakes with old and new credentials verify every node.")
    if manual := format_manual_steps(cluster, plan.names):
        lines += ["  Clients with only the old keys keep working until stage 3. Before then, update:", *manual]
    return "\n".join(lines)


def format_manual_steps(cluster: Cluster, names: tuple[Name, ...]) -> list[str]:
    """List what users must update before the old keys are distrusted."""
    balancer = ["your load balancer, if it verifies the API servers"] if not cluster.load_balancers else []
    steps = {
        "cluster": ["kubeconfigs", "Pods that read the CA only at startup: restart them", *balancer],
        "etcd": ["etcd clients outside the control plane"],
        "service_account": ["tokens that the kubelet does not refresh: those in Secrets or from kubectl create token"],
    }
    return [f"  - {text}" for name in names for text in steps.get(name, ())]


@dataclass(frozen=True)
class CaRotation:
    """Takes the cluster through all remaining stages of a rotation."""

    cluster: Cluster
    options: RotateCaOptions
    succession: CaSuccession
    plays: Plays
    monitor: Monitor
    done: RotateCaResult

    def run(self) -> None:
        """Run the stages while holding the cluster lock, then remove the copies of the old CAs."""
        names, account = self.succession.names, None
        if "service_account" in names:
            issuer = f"https://kubernetes.default.svc.{self.cluster.spec.cluster_dns_domain}"
            account = find_service_account(admin_api(self.cluster), issuer)

        with stop_after_node(self.plays.listener) as halt, self.plays.locked():
            self.plays.run.write("target", names=names, new=self.succession.fingerprints)
            for stage in STAGES:
                if self._take_nodes_through(stage, halt) == "done":
                    self._publish(stage, halt)
                    with self.plays.step(f"{STAGE_TITLES[stage]}: verify with handshakes"):
                        self._verify(stage, account)
                    self._withdraw(stage)
                    self._renew_kubelets(stage, halt)
                    if stage == "issue":
                        self._restart_addons()
                if stage == "issue" and self._pauses():
                    return
            with self.plays.step("Remove the old CAs"):
                self.plays.play(PLAYBOOK, tags="finish")

    def _take_nodes_through(self, stage: Stage, halt: Halt) -> Literal["done", "verified before"]:
        """Take every node through a stage, unless an earlier run completed and verified it."""
        new, look = self.succession.fingerprints, collect_and_log_leader(self.plays)
        with secrets_descriptor(self.succession.files(stage)) as descriptor:
            plays = replace(self.plays, keep_open=(descriptor,))
            turns = run_passes(
                plays,
                [stage_pass(stage, new, {"ca_rotation_descriptor": descriptor})],
                halt,
                restarts=self.monitor,
                probe=lambda: mark_unread_nodes(look()),
                allow_degraded=self.options.allow_degraded,
            )
        return "verified before" if not turns and is_beyond(mark_unread_nodes(look()), stage, new) else "done"

    def _publish(self, stage: Stage, halt: Halt) -> None:
        """Distribute the stage's CA bundle to load balancers and Pods."""
        if "cluster" not in self.succession.names or stage == "issue":
            return
        bundle = self.succession.at("issue" if stage == "trust" else stage).cluster.bundle_pem
        balancers = Pass(
            f"{STAGE_TITLES[stage]} in HAProxy",
            PLAYBOOK,
            variables={"load_balancer__authority": bundle},
            hosts=tuple(node.name for node in self.cluster.load_balancers),
            include=tuple(node.name for node in self.cluster.control_plane),
            tags="load_balancers",
            disruptive=False,
        )
        run_passes(self.plays, [balancers], halt, allow_degraded=self.options.allow_degraded)
        with self.plays.step(f"{STAGE_TITLES[stage]} in every namespace"):
            publish_cas(admin_api(self.cluster), bundle, self.plays.listener)

    def _verify(self, stage: Stage, account: handshakes.ServiceAccount | None) -> None:
        _, findings = wait_until_healthy(
            lambda: handshakes.try_handshakes(self.cluster, self.succession, account),
            lambda results: judge_handshakes(results, stage),
            deadline=HANDSHAKE_TIMEOUT,
        )
        hint = f"The next stage was not started. {RUN_AGAIN}"
        raise_blocking(findings, f"the stage '{STAGE_TITLES[stage]}' failed verification", hint, failed=CpkitError)
        self.done.proven += len(findings)

    def _withdraw(self, stage: Stage) -> None:
        if stage == "distrust" and {"cluster", "front_proxy"} & set(self.succession.names):
            with self.plays.step(f"{STAGE_TITLES[stage]} in aggregated API servers"):
                old, new = (
                    split_certificates("".join(self.succession.at(later).files().values())) for later in STAGES[1:]
                )
                withdraw_cas(admin_api(self.cluster), old - new)

    def _renew_kubelets(self, stage: Stage, halt: Halt) -> None:
        """Give every kubelet the current CA bundle, both before and after the old CA is removed."""
        if "cluster" in self.succession.names and stage != "trust":
            kubelets = Pass(
                f"{STAGE_TITLES[stage]} in the kubelet",
                "steps/kubelet_ca.yml",
                hosts=tuple(collect_from_all(self.cluster).kubelets),
                include=tuple(node.name for node in self.cluster.control_plane),
                disruptive=False,
                stops_kubelet=True,
            )
            run_passes(self.plays, [kubelets], halt, allow_degraded=self.options.allow_degraded)

    def _restart_addons(self) -> None:
        """Restart cpkit's add-ons, which would otherwise load the new CA and token too late."""
        if not {"cluster", "service_account"} & set(self.succession.names):
            return
        kube_system = "--namespace=kube-system"
        for title, label in (("CoreDNS", "k8s-app=kube-dns"), ("metrics-server", "cpkit/addon=metrics-server")):
            args = ("get", "deployments", kube_system, f"--selector={label}", "--output=name")
            for name in kubectl(self.cluster, *args).split():  # a bare control plane has no add-ons
                with self.plays.step(f"Restart {title}"):
                    kubectl(self.cluster, "rollout", "restart", kube_system, name)
                    wait = (kube_system, name, f"--timeout={DNS_TIMEOUT}s")
                    kubectl(self.cluster, "rollout", "status", *wait, timeout=DNS_TIMEOUT + 10)

    def _pauses(self) -> bool:
        """Return whether to pause before the old keys are distrusted."""
        if not self.done.pause:
            return False
        snapshot = collect_from_all(self.cluster)
        left = self.done.pause - seconds_issuing(snapshot, self.succession.names)
        if "cluster" in self.succession.names:
            self.done.old_clients = old_clients(self.cluster, snapshot, self.succession.new.cluster)
        if left <= 0:
            refuse_old_kubelets(self.done.old_clients, snapshot.nodes)
            return False
        self.done.paused = True
        self.done.until = snapshot.taken + left if isfinite(left) else 0.0
        return True

"""Replace the key that encrypts Secrets in etcd."""

import hashlib
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol

from cpkit import ansible
from cpkit.backup.keys import EncryptWith
from cpkit.backup.take import BackupOptions, take_backup
from cpkit.change.frame import monitored, open_change
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.rolling import Pass, stop_after_node
from cpkit.errors import CpkitError, Interrupted, Refused, Unreachable
from cpkit.etcd.client import Row, range_end, resource_prefix
from cpkit.inventory.cluster import Cluster, Endpoint, Node
from cpkit.kube import CONNECTIONS, METADATA_LIST, Api, ApiError, admin_api, monitor_api
from cpkit.layout.paths import ENCRYPTION
from cpkit.pki.encryption_config import (
    PROVIDER,
    Configuration,
    KeyRotation,
    parse_encryption,
    plan_key_rotation,
    refuse_other_keys,
    with_keys,
)
from cpkit.processes import secrets_descriptor
from cpkit.runs.history import unfinished_target
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot import etcd
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import connect, fan_out, first_answer, read_files
from cpkit.waiting import wait_for

OPERATION = "rotate-encryption"
PLAYBOOK = "rotate_encryption_key.yml"
STAGE_TITLES = {"add": "Add the new key", "promote": "Encrypt with the new key", "drop": "Drop the old key"}
RELOAD_TIMEOUT = 150.0  # API servers check for a new file once a minute
READ_TIMEOUT = 10.0
SLOW_NODE_TIMEOUT = 30.0
POLL_INTERVAL = 2.0
PAGE = 100
RUN_AGAIN = "Run the same command again to resume."

METRIC = "apiserver_encryption_config_controller_last_config_info"
LOADED = re.compile(rf'^{METRIC}\{{.*?[{{,]hash="(?:sha256:)?([0-9a-f]+)"', re.MULTILINE)
ENCRYPTED = re.compile(rb"k8s:enc:(\w+):v\d+:([^:]+):")
PLAIN = "(not encrypted)"
# Request only metadata, so that the contents of a Secret never leave the API server.
METADATA = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
RETRIES = 12
RETRY_STATUSES = {409, 429, 500, 502, 503, 504}


@dataclass(frozen=True)
class EncryptionReading:
    """A node's encryption configuration, or why it could not be read."""

    node: str
    text: str = field(default="", repr=False)
    configuration: Configuration | None = None
    loaded: str = ""  # SHA-256 of the file that the running API server has loaded
    error: str = ""
    hint: str = ""

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.text.encode()).hexdigest()

    @property
    def in_use(self) -> bool:
        return bool(self.text) and self.loaded == self.digest


def read_encryption(cluster: Cluster, api: Api) -> dict[str, EncryptionReading]:
    """Read every control-plane node's configuration, and which one its API server has loaded."""

    def read(node: Node) -> EncryptionReading:
        with connect(node) as connection:
            text = read_files(connection, [ENCRYPTION], timeout=READ_TIMEOUT)[ENCRYPTION].decode()
            try:
                configuration = parse_encryption(text)
            except ValueError as error:
                hint = "The encryption configuration was edited manually."
                return EncryptionReading(node.name, text, error=f"{ENCRYPTION}: {error}", hint=hint)
            with connection.tunnel(6443) as (host, port):
                try:
                    metrics = Api(Endpoint(host, port), api.context).request("GET", "/metrics")
                except CpkitError:
                    metrics = ""
        loaded = LOADED.search(metrics)
        return EncryptionReading(node.name, text, configuration, loaded[1] if loaded else "")

    results = fan_out(cluster.control_plane, read, deadline=4 * READ_TIMEOUT)
    return {
        name: EncryptionReading(name, error=result.message, hint=result.hint)
        if isinstance(result, CpkitError)
        else result
        for name, result in results.items()
    }


class Rows(Protocol):
    def rows(self, start: bytes, end: bytes, *, revision: int, limit: int) -> tuple[Row, ...]: ...


def count_by_key(member: Rows, resources: Iterable[str], revision: int) -> dict[str, dict[str, int]]:
    """Count the objects in etcd by resource and encryption key, from their raw values."""
    counts = {}
    for resource in resources:
        start = resource_prefix(resource)
        end, count = range_end(start), Counter[str]()
        while page := member.rows(start, end, revision=revision, limit=PAGE):
            count.update(encrypted_with(row.value) for row in page)
            start = page[-1].key + b"\0"
        counts[resource] = dict(count)
    return counts


def encrypted_with(value: bytes) -> str:
    """Return the key that encrypts a raw value, such as `key1`, or `aescbc:key1` for another provider."""
    match = ENCRYPTED.match(value)
    if not match:
        return PLAIN
    provider, name = match[1].decode(), match[2].decode("utf-8", "replace")
    return name if provider == PROVIDER else f"{provider}:{name}"


def count_objects(cluster: Cluster, resources: tuple[str, ...]) -> dict[str, dict[str, int]]:
    """Count the objects by encryption key at one committed revision, using the first member that responds."""

    def count(node: Node) -> dict[str, dict[str, int]]:
        with etcd.open_member(node, timeout=30.0) as client:
            return count_by_key(client, resources, client.probe(timeout=5.0))

    return first_answer(cluster.control_plane, count)


def rewrite_objects(api: Api, resources: Iterable[str], listener: Listener) -> float:
    """Re-encrypt every object with the current key by writing it back unchanged; return objects per second."""
    paths = []
    for resource in resources:
        for item in api.items(f"/api/v1/{resource}", accept=METADATA_LIST):
            namespace = item["metadata"].get("namespace")
            prefix = f"/api/v1/namespaces/{namespace}" if namespace else "/api/v1"
            paths.append(f"{prefix}/{resource}/{item['metadata']['name']}")
    began, rate = time.monotonic(), 0.0
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        for number, _ in enumerate(pool.map(lambda path: rewrite_object(api, path), paths), 1):
            rate = number / (time.monotonic() - began)
            if number % PAGE == 0 or number == len(paths):
                listener.status(f"{number} of {len(paths)} objects, {rate:.0f}/s")
    return rate


def rewrite_object(api: Api, path: str) -> None:
    """Write an object back unchanged. Conflicts and brief API outages are retried."""
    for attempt in range(RETRIES):
        try:
            api.request("PATCH", path, {}, accept=METADATA)
        except (ApiError, Unreachable) as error:
            final = isinstance(error, ApiError) and error.status not in RETRY_STATUSES
            if final or attempt == RETRIES - 1:
                error.hint = f"Both keys are in place, so nothing is lost. {RUN_AGAIN}"
                if isinstance(error, ApiError):
                    *scope, resource, name = path.removeprefix("/api/v1/").split("/")
                    place = f" in the namespace {scope[-1]}" if scope else ""
                    error.message = f"cannot re-encrypt {resource}/{name}{place}: {error.reason}"
                    error.hint = f"Make the webhook or policy that rejects it allow a no-op update.\n  {error.hint}"
                raise
            time.sleep(min(0.05 * 2**attempt, 2.0))
        else:
            return


@dataclass(frozen=True)
class EncryptionStatus:
    """Every node's configuration, and the object counts by key. `counted` is the error if counting failed."""

    readings: Mapping[str, EncryptionReading]
    stored: Mapping[str, Mapping[str, int]]
    counted: str = ""


def encryption_status(cluster: Cluster) -> EncryptionStatus:
    readings = read_encryption(cluster, admin_api(cluster))
    resources = next((node.configuration.resources for node in readings.values() if node.configuration), ())
    try:
        return EncryptionStatus(readings, count_objects(cluster, resources))
    except CpkitError as error:
        return EncryptionStatus(readings, {}, str(error))


@dataclass(frozen=True)
class EncryptionOptions:
    store: str = ""
    no_backup: bool = False
    encrypt_with: EncryptWith = field(default=None, repr=False)
    dry_run: bool = False


@dataclass
class EncryptionResult:
    plan: KeyRotation
    written: int = 0
    rate: float = 0.0
    availability: list[str] = field(default_factory=list)
    failed: int = 0
    stored: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    backup: str = ""
    seconds: float = 0.0


def rotate_encryption_key(
    cluster: Cluster, options: EncryptionOptions, listener: Listener, *, confirm: Confirm
) -> EncryptionResult:
    """Add a new key, re-encrypt everything with it, take a backup, and remove the old key."""
    ansible.program()
    for flag in {"etcd-prefix", "etcd-servers-overrides"} & cluster.spec.kube_apiserver_extra_args.keys():
        hint = "cpkit can verify only objects under /registry in the cluster's own etcd. Nothing was changed."
        raise Refused(f"cannot rotate the encryption key: the API servers run with --{flag}", hint=hint)
    api = admin_api(cluster)
    earlier = unfinished_target(cluster.name, OPERATION)
    plan = plan_key_rotation(_read_configurations(cluster, api), str(earlier["key"]) if earlier else "")
    if not (options.no_backup or options.store or options.dry_run):
        raise Refused(
            "existing backups depend on the old key, and no backup location is configured for a new backup",
            hint="Set backup_store and backup_recipients in the inventory, or pass --store STORE, or --no-backup.",
        )
    done, began = EncryptionResult(plan), time.monotonic()
    if options.dry_run:
        return done
    confirm(format_key_plan(cluster.name, plan))
    rotation = EncryptionRotation(cluster, listener, api, plan, done)
    with rotation.locked_run() as plays:
        rotation.change_keys(plays, "add")
        rotation.change_keys(plays, "promote")
        rotation.rewrite(plays)
    # Skip the backup if an earlier run began removing the old key, because that run took it. A backup is its own run.
    if not (options.no_backup or rotation.is_dropping(_read_configurations(cluster, api).values())):
        taken = take_backup(cluster, BackupOptions(options.store, options.encrypt_with), listener)
        done.backup = taken.manifest.name
    with rotation.locked_run() as plays:
        rotation.change_keys(plays, "drop")
        plays.run.write("finished")
    done.seconds = time.monotonic() - began
    return done


def format_key_plan(cluster: str, plan: KeyRotation) -> str:
    old = ", ".join(key.name for key in plan.old) or "none"
    head = "resuming the rotation of the encryption key" if plan.begun else "this rotates the encryption key"
    return "\n".join(
        [
            f"{cluster}: {head}: {old} → {plan.new.name}",
            "  1. add the new key on every node, then encrypt with it; API servers reload it without a restart",
            "     (they check for changes once a minute, so this takes up to three minutes)",
            "  2. rewrite every encrypted object, and verify the raw values in etcd",
            "  3. take a new backup, then remove the old key from every node",
        ]
    )


@dataclass(frozen=True)
class EncryptionRotation:
    cluster: Cluster
    listener: Listener
    api: Api
    plan: KeyRotation
    done: EncryptionResult

    @contextmanager
    def locked_run(self) -> Iterator[Plays]:
        """Open a run, monitor the API, and hold the cluster lock."""
        with open_change(self.cluster, OPERATION, self.listener) as plays:
            with monitored(plays, monitor_api(self.cluster)) as monitor, plays.locked("control_plane"):
                plays.run.write("target", key=self.plan.new.name)
                yield plays
            plays.run.report(key=self.plan.new.name, written=self.done.written, rate=round(self.done.rate))
            self.done.availability.append(monitor.availability)
            self.done.failed += monitor.seen.failed if monitor.seen else 0

    def change_keys(self, plays: Plays, stage: str) -> None:
        """Write a stage's keys to one node at a time, and wait until every API server has loaded them."""
        nodes = _read_configurations(self.cluster, self.api)
        refuse_other_keys(self.plan, nodes)
        first = next(iter(nodes.values()))
        text = with_keys(first.rest, self.plan.wanted(stage))
        with secrets_descriptor({ENCRYPTION: text}) as descriptor, stop_after_node(self.listener) as halt:
            inheriting = replace(plays, keep_open=(descriptor,))
            variables = {"encryption_keys_descriptor": descriptor}
            step = Pass(STAGE_TITLES[stage], PLAYBOOK, stage_done(self.plan, stage), variables)
            run_passes(inheriting, [step], halt)
        if halt.asked:  # requested during the last node's turn
            raise Interrupted("stopped at your request", hint=RUN_AGAIN)
        with plays.step(f"{STAGE_TITLES[stage]}: wait for every API server"):
            self._wait_until_loaded(stage)

    def rewrite(self, plays: Plays) -> None:
        """Rewrite all objects, and verify in etcd that none still uses another key."""
        nodes = _read_configurations(self.cluster, self.api).values()
        resources = next(iter(nodes)).resources
        stale = self._count_stale(resources)
        if stale and self.is_dropping(nodes):
            hint = "Manually add the old key as the second key on every node. Nothing else was changed."
            raise Refused(f"{stale} objects need a key that is missing on some nodes", hint=hint)
        if stale:
            with plays.step("Rewrite every encrypted object"):
                self.done.rate = rewrite_objects(self.api, resources, self.listener)
                self.done.written = stale
        with plays.step("Verify the raw values in etcd"):
            if left := self._count_stale(resources):
                raise CpkitError(f"{left} objects are still not encrypted with the new key", hint=RUN_AGAIN)

    def _count_stale(self, resources: tuple[str, ...]) -> int:
        self.done.stored = count_objects(self.cluster, resources)
        new = self.plan.new.name
        return sum(number for names in self.done.stored.values() for name, number in names.items() if name != new)

    def _wait_until_loaded(self, stage: str) -> None:
        def loaded(reading: EncryptionReading) -> bool:
            names = reading.configuration.names if reading.configuration else ()
            return reading.in_use and self.plan.done(stage, names)

        def all_loaded(readings: Collection[EncryptionReading]) -> bool:
            ready = [reading for reading in readings if loaded(reading)]
            self.listener.status(f"{len(ready)} of {len(readings)} API servers have loaded the configuration")
            same = len({reading.digest for reading in ready}) == 1
            dropping = self.is_dropping(reading.configuration for reading in ready if reading.configuration)
            return len(ready) == len(readings) and (same or stage != "promote" or dropping)

        readings = wait_for(
            lambda: read_encryption(self.cluster, self.api).values(),
            all_loaded,
            timeout=RELOAD_TIMEOUT,
            pause=POLL_INTERVAL,
        )
        if not all_loaded(readings):
            late = next((reading for reading in readings if not loaded(reading)), None)
            problem = "the encryption configuration differs between nodes"
            if late:
                problem = late.error or "the API server has not loaded the new encryption configuration"
            hint = f"See: journalctl -u kube-apiserver. No key was removed. {RUN_AGAIN}"
            raise Unreachable(problem, node=late.node if late else "", hint=hint)

    def is_dropping(self, nodes: Iterable[Configuration]) -> bool:
        """Return whether an earlier run verified everything and began removing the old key."""
        return any(self.plan.done("drop", node.names) for node in nodes)


def _read_configurations(cluster: Cluster, api: Api) -> dict[str, Configuration]:
    """Return every node's configuration. Unreachable nodes are retried for a while."""

    def unread(readings: Mapping[str, EncryptionReading]) -> EncryptionReading | None:
        return next((reading for reading in readings.values() if reading.configuration is None), None)

    readings = wait_for(
        lambda: read_encryption(cluster, api),
        lambda readings: not (failed := unread(readings)) or bool(failed.text),
        timeout=SLOW_NODE_TIMEOUT,
        pause=POLL_INTERVAL,
    )
    if failed := unread(readings):
        kind = Refused if failed.text else Unreachable
        hint = f"{failed.hint}\n  cpkit must read the configuration on every node before it changes a key."
        raise kind(failed.error, node=failed.node, hint=hint)
    return {name: reading.configuration for name, reading in readings.items() if reading.configuration}


def stage_done(plan: KeyRotation, stage: str) -> Callable[[Snapshot, str], bool]:
    ours = {key.fingerprint for key in (*plan.old, plan.new)}  # other providers' keys stay

    def done(snapshot: Snapshot, node: str) -> bool:
        host = snapshot.nodes[node].host
        keys = {path.partition("#")[2]: key for path, key in (host.keys if host else {}).items() if "#" in path}
        known = plan.new.name not in keys or keys[plan.new.name].fingerprint == plan.new.fingerprint
        # A rollback copy left by a killed run would still contain the old key.
        leftover = stage == "drop" and host is not None and host.kept_encryption
        return (
            known and not leftover and plan.done(stage, [name for name, key in keys.items() if key.fingerprint in ours])
        )

    return done

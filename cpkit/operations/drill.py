"""Restore a backup on the workstation, for a restore drill or to inspect it with kubectl.

A temporary etcd and API server listen on loopback. All their files are in a private directory in memory.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from cpkit.backup.archive import DrillResult, FailedDrill, Hash, Manifest, Verification, now
from cpkit.backup.catalog import record_check
from cpkit.backup.contents import api_server_flags, key_files, missing_keys
from cpkit.backup.files import archive_name
from cpkit.backup.keys import DecryptWith
from cpkit.backup.source import count_resources
from cpkit.backup.store import Store, StoreError
from cpkit.backup.verify import VerifiedBackup, verify_backup
from cpkit.binaries.cache import Binary
from cpkit.binaries.fetch import cached
from cpkit.errors import Refused, UsageError
from cpkit.etcd.client import EtcdError, MemberClient, range_end
from cpkit.layout.paths import ENCRYPTION
from cpkit.pki.authorities import require_matching_keys
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key, public_to_pem
from cpkit.pki.encryption_config import without_kms
from cpkit.pki.leaves import encoded, kubeconfig
from cpkit.processes import with_death_signal
from cpkit.runs.run import Listener, Meter, user_and_host
from cpkit.versions import Version

MIB = 1 << 20
WAL = 128 * MIB  # etcd reserves its log file by file
PROCESSES = 512 * MIB
PREFIX = "cpkit-drill-"
START_TIMEOUT = 90.0
RESTORE_TIMEOUT = 600.0
CALL_TIMEOUT = 60.0  # seconds for one call that counts or hashes a large database
SERVER = "cpkit-drill"  # the name in the certificates
ENCRYPTION_CONFIG = archive_name(ENCRYPTION)
REGISTRY, SECRETS = b"/registry/", b"/registry/secrets/"
BY_KMS = b"k8s:enc:kms:"  # the prefix of values that a KMS encrypted
PAGE = 100  # objects per request

# The cluster's flags that determine which resources exist and how they are read.
COPIED_FLAGS = (
    "emulated-version",
    "etcd-prefix",
    "feature-gates",
    "min-compatibility-version",
    "runtime-config",
    "service-cluster-ip-range",
)
WEBHOOKS = "MutatingAdmissionWebhook,ValidatingAdmissionWebhook,MutatingAdmissionPolicy,ValidatingAdmissionPolicy"
# Extension API servers and webhooks, which the API server would try to call. It recreates its own APIServices.
CALLED = (b"/registry/apiregistration.k8s.io/apiservices/", b"/registry/admissionregistration.k8s.io/")
# With the wrong encryption keys, these checks never pass. Reading the Secrets gives a clearer error.
CACHES = "exclude=informer-sync&exclude=poststarthook/storage-readiness"


@dataclass(frozen=True)
class DrillOptions:
    store: Store
    manifest: Manifest
    key: DecryptWith = field(repr=False)
    scratch: Path | None = None  # a tmpfs


@dataclass
class Steps:
    """Display steps, and record how many seconds each took."""

    listener: Listener
    seconds: dict[str, float] = field(default_factory=dict)

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        began, outcome = time.monotonic(), "failed"
        self.listener.begin(name)
        try:
            yield
            outcome = "done"
        except KeyboardInterrupt:
            outcome = "interrupted"
            raise
        finally:
            self.seconds[name] = round(time.monotonic() - began, 2)
            self.listener.end(name, outcome, self.seconds[name])


@dataclass(frozen=True)
class Sandbox:
    """A private directory in memory with a temporary cluster's credentials, and verified binaries."""

    path: Path
    binaries: Mapping[str, Binary]

    def program(self, name: str) -> str:
        return str(self.binaries[name].path)

    @contextmanager
    def run(self, name: str, flags: Mapping[str, str], *words: str) -> Iterator["Process"]:
        """Run a binary until the block ends. It is also killed if cpkit dies."""
        argv = [self.program(name), *words]
        argv += [f"--{flag}={value}" for flag, value in flags.items()]
        log = self.path / f"{name}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                with_death_signal(argv, signal.SIGKILL),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C goes to cpkit, which then stops the process
                cwd=self.path,
                env={"PATH": os.defpath, "HOME": str(self.path), "TMPDIR": str(self.path)},
            )
        try:
            yield Process(name, process, log)
        finally:
            process.kill()
            process.wait()

    def kubectl(self, *words: str) -> subprocess.CompletedProcess[str]:
        argv = [self.program("kubectl"), f"--kubeconfig={self.path}/kubeconfig", *words]
        env = {"PATH": os.defpath, "HOME": str(self.path)}
        return subprocess.run(argv, env=env, capture_output=True, text=True, check=False)


@dataclass(frozen=True)
class Process:
    name: str
    popen: subprocess.Popen[bytes]
    log: Path

    def wait_until_ready(self, ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while not ready():
            if self.popen.poll() is not None:
                raise self.failure(f"{self.name} exited with {self.popen.returncode}")
            if time.monotonic() > deadline:
                raise self.failure(f"{self.name} is not ready after {START_TIMEOUT:.0f} s")
            time.sleep(0.1)

    def failure(self, text: str) -> FailedDrill:
        """Return an error with the last log lines, because the log is deleted with the sandbox."""
        lines = [line[:300] for line in self.log.read_text(errors="replace").splitlines() if line.strip()]
        return FailedDrill(text, hint="\n    ".join(["Last log lines:", *lines[-8:]]))


def choose_scratch(named: Path | None, snapshot: int) -> Path:
    """Find space in memory for a restored snapshot, so that unencrypted cluster data never reaches a disk."""
    path, needed = named or Path("/dev/shm"), 2 * snapshot + WAL  # noqa: S108 - a private directory is created in it
    hint = "Mount a tmpfs that is large enough, and pass it with --scratch DIR"
    if not os.access(path, os.W_OK):
        raise UsageError(f"{path} is not a writable directory", hint=hint)
    argv = ["stat", "--file-system", "--format=%T", str(path)]
    kind = subprocess.run(argv, capture_output=True, text=True, check=False).stdout.strip()
    if kind not in ("tmpfs", "ramfs"):
        raise Refused(f"{path} is not in memory ({kind or 'unknown file system'})", hint=hint)
    free = shutil.disk_usage(path).free
    if free < needed:
        raise Refused(f"{path} has {free // MIB} MiB free, but {needed // MIB} MiB is needed", hint=hint)
    meminfo = dict(line.split(":") for line in Path("/proc/meminfo").read_text(encoding="ascii").splitlines())
    available = int(meminfo["MemAvailable"].split()[0]) * 1024
    if available < needed + PROCESSES:
        text = f"{available // MIB} MiB of memory is available, but {(needed + PROCESSES) // MIB} MiB is needed"
        raise Refused(text, hint="Free up memory, or use another host that can reach the backup location.")
    return path


@contextmanager
def sandbox(kubernetes: str, etcd: str, scratch: Path) -> Iterator[Sandbox]:
    """Create a private directory that is deleted on exit. First delete any that killed runs left behind."""
    binaries = cached(Version.parse(kubernetes), Version.parse(etcd))
    if binaries is None:
        fetch = f"cpkit artifacts fetch --version {kubernetes} --etcd-version {etcd}"
        raise Refused(
            f"the backup needs Kubernetes {kubernetes} and etcd {etcd}, which are not in the cache",
            hint=f"Fetch them first:\n  {fetch} --only kubernetes\n  {fetch} --only etcd",
        )
    for old in scratch.glob(f"{PREFIX}[0-9]*-????????"):  # as named below
        if old.stat().st_uid == os.getuid() and not Path("/proc", old.name.split("-")[2]).exists():
            shutil.rmtree(old, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=f"{PREFIX}{os.getpid()}-", dir=scratch, ignore_cleanup_errors=True) as name:
        _write_credentials(Path(name))
        yield Sandbox(Path(name), binaries)


def _write_credentials(path: Path) -> None:
    """Issue one-day certificates from a temporary CA whose key is never stored."""
    kind = "ecdsa-p256"
    authority = new_authority("cpkit-drill-ca", key_type=kind, days=1)
    (path / "ca.crt").write_text(authority.certificate_pem)
    profiles = {
        "server": Profile(SERVER, sans=(SERVER, "127.0.0.1"), server=True),
        "client": Profile(SERVER, "system:masters"),
    }
    for name, profile in profiles.items():
        key = new_key(kind)
        (path / f"{name}.crt").write_text(certificate_to_pem(issue(authority, profile, key=key, days=1)))
        (path / f"{name}.key").write_text(key_to_pem(key))
    tokens = new_key(kind)
    (path / "sa.key").write_text(key_to_pem(tokens))
    (path / "sa.pub").write_text(public_to_pem(tokens))


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextmanager
def run_etcd(box: Sandbox, snapshot: Path) -> Iterator[MemberClient]:
    """Restore a snapshot, delete its file, and serve the data with its original revisions."""
    peer, size, path = "https://127.0.0.1:2380", snapshot.stat().st_size, box.path
    member = {
        "name": "drill",
        "data-dir": str(path / "etcd"),
        "initial-cluster": f"drill={peer}",
        "initial-cluster-token": "drill",
        "initial-advertise-peer-urls": peer,  # unused, because there are no peers
    }
    with box.run("etcdutl", member, "snapshot", "restore", str(snapshot)) as process:
        if process.popen.wait(RESTORE_TIMEOUT):
            raise process.failure("etcdutl failed to restore the snapshot")
    snapshot.unlink()
    port = _free_port()
    flags = {
        "listen-client-urls": f"https://127.0.0.1:{port}",
        "advertise-client-urls": f"https://127.0.0.1:{port}",
        "listen-peer-urls": f"https://127.0.0.1:{_free_port()}",
        "quota-backend-bytes": str(max(8 << 30, 2 * size)),
        "unsafe-no-fsync": "true",  # the data is in memory
        "heartbeat-interval": "20",
        "election-timeout": "200",  # it is the only voter
        "log-level": "warn",
    }
    for kind in ("", "peer-"):
        flags |= {
            f"{kind}client-cert-auth": "true",
            f"{kind}trusted-ca-file": str(path / "ca.crt"),
            f"{kind}cert-file": str(path / "server.crt"),
            f"{kind}key-file": str(path / "server.key"),
        }
    ca, cert, key = ((path / name).read_bytes() for name in ("ca.crt", "client.crt", "client.key"))
    with (
        box.run("etcd", member | flags) as process,
        MemberClient(
            "127.0.0.1", port, ca=ca, cert=cert, key=key, timeout=CALL_TIMEOUT, node="restored etcd"
        ) as client,
    ):

        def serves() -> bool:
            try:
                return client.probe(timeout=1.0) > 0
            except EtcdError:
                return False

        process.wait_until_ready(serves)
        (path / "etcd.port").write_text(str(port))
        yield client


def copied_flags(flags: Mapping[str, str]) -> dict[str, str]:
    """Select the API server flags that determine how objects are read."""
    return {"service-cluster-ip-range": "10.96.0.0/12"} | {name: flags[name] for name in COPIED_FLAGS if name in flags}


@contextmanager
def run_api_server(box: Sandbox, etcd: MemberClient, files: Mapping[str, bytes]) -> Iterator[Process]:
    """Run an API server on a restored etcd. kubectl reaches it with the sandbox's kubeconfig."""
    for prefix in CALLED:
        etcd.etcd3.delete_prefix(prefix)
    path, port = box.path, _free_port()
    flags = {
        "advertise-address": "127.0.0.1",
        "anonymous-auth": "false",
        "authorization-mode": "AlwaysAllow",  # only the sandbox's certificate can authenticate
        "bind-address": "127.0.0.1",
        "client-ca-file": f"{path}/ca.crt",
        "disable-admission-plugins": WEBHOOKS,
        "endpoint-reconciler-type": "none",
        "etcd-cafile": f"{path}/ca.crt",
        "etcd-certfile": f"{path}/client.crt",
        "etcd-compaction-interval": "0",
        "etcd-keyfile": f"{path}/client.key",
        "etcd-servers": f"https://127.0.0.1:{(path / 'etcd.port').read_text()}",
        "profiling": "false",
        "secure-port": str(port),
        "service-account-issuer": "https://kubernetes.default.svc",
        "service-account-key-file": f"{path}/sa.pub",
        "service-account-signing-key-file": f"{path}/sa.key",
        "tls-cert-file": f"{path}/server.crt",
        "tls-private-key-file": f"{path}/server.key",
    } | copied_flags(api_server_flags(files))
    if ENCRYPTION_CONFIG in files:
        (path / "encryption.yaml").write_text(without_kms(files[ENCRYPTION_CONFIG].decode()))
        flags["encryption-provider-config"] = f"{path}/encryption.yaml"
    ca, cert, key = (encoded((path / name).read_text()) for name in ("ca.crt", "client.crt", "client.key"))
    text = kubeconfig(
        server=f"https://127.0.0.1:{port}",
        authority=f"certificate-authority-data: {ca}\n      tls-server-name: {SERVER}",
        user="backup",
        credentials=f"client-certificate-data: {cert}\n      client-key-data: {key}",
    )
    (path / "kubeconfig").write_text(text)
    with box.run("kube-apiserver", flags) as process:
        process.wait_until_ready(lambda: not box.kubectl("get", "--raw", f"/readyz?{CACHES}").returncode)
        (path / "encryption.yaml").unlink(missing_ok=True)  # so that a killed run leaves no key behind
        yield process


def drop_kms_objects(etcd: MemberClient, files: Mapping[str, bytes], listener: Listener) -> int:
    """Delete the objects that only the cluster's KMS can decrypt. Any one would make its list call fail."""
    dropped, start = 0, REGISTRY
    try:
        configuration = files.get(ENCRYPTION_CONFIG, b"").decode()
        if without_kms(configuration) == configuration:
            return 0
    except ValueError as error:
        raise FailedDrill(f"the encryption configuration in the backup cannot be used: {error}") from None
    while rows := etcd.rows(start, range_end(REGISTRY), revision=0, limit=PAGE):
        for row in rows:
            if row.value.startswith(BY_KMS):
                etcd.etcd3.delete(row.key)
                dropped += 1
        start = rows[-1].key + b"\0"
    if dropped:
        listener.say(
            f"{dropped} objects are skipped: they are encrypted by the cluster's KMS, which cpkit does not use"
        )
    return dropped


@contextmanager
def restored(
    options: DrillOptions, step: Steps, check: Callable[[VerifiedBackup], None] = lambda _: None
) -> Iterator[tuple[Sandbox, MemberClient, VerifiedBackup]]:
    """Verify a backup while copying it into memory, and run etcd on it."""
    manifest = options.manifest
    scratch = choose_scratch(options.scratch, manifest.snapshot.size)
    with sandbox(manifest.kubernetes, manifest.etcd, scratch) as box, ExitStack() as stack:
        with step(f"Verify {manifest.name} while it is copied into memory"):
            advance = Meter(step.listener, manifest.snapshot.size).advance
            with (box.path / "snapshot.db").open("wb") as file:
                backup = verify_backup(options.store, manifest, options.key, advance=advance, copy=file)
            check(backup)
        with step("Restore and start etcd"):
            client = stack.enter_context(run_etcd(box, box.path / "snapshot.db"))
        yield box, client, backup


@contextmanager
def open_backup(options: DrillOptions, listener: Listener) -> Iterator[Path]:
    """Serve a backup for kubectl until the block ends. Yield the path of a kubeconfig."""
    step = Steps(listener)
    with restored(options, step) as (box, etcd, backup), ExitStack() as stack:
        if ENCRYPTION_CONFIG not in backup.files:
            listener.say("the backup has no encryption keys, so Secrets cannot be read")
        with step("Start the API server"):
            drop_kms_objects(etcd, backup.files, listener)
            stack.enter_context(run_api_server(box, etcd, backup.files))
        yield box.path / "kubeconfig"


def run_drill(options: DrillOptions, listener: Listener) -> DrillResult:
    """Restore a backup, compare it with its manifest, read every object, and record the result with the backup."""
    began, step = time.monotonic(), Steps(listener)
    with restored(options, step, require_useful_keys) as (box, etcd, backup), ExitStack() as stack:
        manifest = backup.manifest
        with step("Compare its keys with the manifest"):
            kv_hash = compare_hash(manifest, etcd)
            counts = count_resources(etcd, manifest.revision, uncounted=manifest.uncounted)
            wrong = differing_counts(manifest.resources, counts)
            if wrong:
                raise FailedDrill(f"the key counts differ from the manifest: {wrong}", hint=NEW_BACKUP)
        with step("Start the API server"):
            unread = drop_kms_objects(etcd, backup.files, listener)
            api = stack.enter_context(run_api_server(box, etcd, backup.files))
        with step("Read every object"):
            secrets = _read_objects(box, etcd.count(SECRETS, range_end(SECRETS), revision=0))
            api.wait_until_ready(lambda: not box.kubectl("get", "--raw", "/readyz").returncode)
    result = DrillResult(
        seconds=round(time.monotonic() - began, 2),
        revision=manifest.revision,
        hash=kv_hash,
        keys=sum(counts.values()),
        resources=len(counts),
        secrets=secrets,
        kubernetes=manifest.kubernetes,
        etcd=manifest.etcd,
        steps=step.seconds,
        unread=unread,
    )
    note_check(options.store, manifest, listener, result)
    return result


def note_check(store: Store, manifest: Manifest, listener: Listener, drill: DrillResult | None = None) -> None:
    """Record in the backup location that a backup passed. A read-only location does not fail the check."""
    at, by = now(), user_and_host()
    try:
        record_check(store, manifest, Verification(at, by), Verification(at, by, drill) if drill else None)
    except StoreError as error:
        listener.say(f"Cannot record this check in the backup location: {error}")


NEW_BACKUP = "Do not restore from it. Take a new backup, and check the cluster: cpkit health"


def require_useful_keys(backup: VerifiedBackup) -> None:
    """Fail if the backup lacks a key that a restore needs, or if a CA does not match its key."""
    missing = missing_keys(backup)
    if missing:
        raise FailedDrill(
            f"the backup lacks {', '.join(missing)}, so no cluster can be restored from it alone",
            hint="Unencrypted backups have no private keys. Take an encrypted one: cpkit backup etcd --recipient age1…",
        )
    try:
        require_matching_keys(key_files(backup))
    except ValueError as error:
        raise FailedDrill(f"the keys in the backup cannot be used: {error}") from None


def compare_hash(manifest: Manifest, etcd: MemberClient) -> int | None:
    """Compare HashKV with the manifest's hash, preferably the source member's. Return None if it has none."""
    known = sorted(manifest.hashes, key=lambda recorded: recorded.node != manifest.source.node)
    if not known:
        return None
    expected: Hash = known[0]
    answer = etcd.hash_kv(expected.revision)
    if answer.compact_revision < expected.compacted:
        # The member compacted after the snapshot began, and a hash covers only the remaining revisions.
        etcd.compact(expected.compacted)
        answer = etcd.hash_kv(expected.revision)
    if answer.hash != expected.hash:
        raise FailedDrill(
            f"HashKV at revision {expected.revision} is {answer.hash:08x}, but was {expected.hash:08x} on "
            f"{expected.node} when the backup was taken",
            hint=NEW_BACKUP,
        )
    return answer.hash


def differing_counts(expected: Mapping[str, int] | None, actual: Mapping[str, int]) -> str:
    """List up to three resources whose key count is not as expected, or return ""."""
    names = [] if expected is None else sorted({*expected, *actual})
    pairs = {name: (actual.get(name, 0), (expected or {}).get(name, 0)) for name in names}
    wrong = [f"{name} {here} of {there}" for name, (here, there) in pairs.items() if here != there]
    return ", ".join(wrong[:3]) + (f" and {len(wrong) - 3} more" if len(wrong) > 3 else "")


def _read_objects(box: Sandbox, secrets: int) -> int:
    """List every object of every kind, which decrypts them all. Return the number of Secrets."""
    resources = box.kubectl("api-resources", "--verbs=list", "--output=name").stdout.split()
    names = ",".join(name for name in resources if name != "componentstatuses")
    done = box.kubectl("get", names, "--all-namespaces", "--no-headers")
    if done.returncode:
        reasons = [line for line in done.stderr.splitlines() if line and not line.startswith("Warning:")]
        raise FailedDrill(f"the restored API cannot read all objects: {reasons[0]}")
    readable = len(re.findall(r"^\S+ +secret/", done.stdout, re.MULTILINE))
    if readable != secrets:
        raise FailedDrill(f"{readable} of {secrets} Secrets can be read", hint=NEW_BACKUP)
    return readable

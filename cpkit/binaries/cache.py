"""The cache of verified binaries."""

import hashlib
import json
import os
import platform
import shutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Protocol

from cpkit.errors import UsageError
from cpkit.paths import cache_dir, lock_file
from cpkit.versions import ETCD_BINARIES, KUBERNETES_BINARIES, Version


@dataclass(frozen=True, eq=False)
class Product:
    """An upstream project that is released as a unit. Its components are installed and upgraded separately."""

    name: str
    title: str
    components: Mapping[str, tuple[str, ...]]

    @property
    def binaries(self) -> tuple[str, ...]:
        return tuple(name for names in self.components.values() for name in names)


KUBERNETES = Product("kubernetes", "Kubernetes", {name: (name,) for name in KUBERNETES_BINARIES})
ETCD = Product("etcd", "etcd", {"etcd": ETCD_BINARIES})
CONTAINERD = Product("containerd", "containerd", {"containerd": ("containerd", "containerd-shim-runc-v2", "ctr")})
RUNC = Product("runc", "runc", {"runc": ("runc",)})
# The plugins that flannel needs, plus those that other common CNI plugins expect on a node.
CNI = Product("cni", "CNI plugins", {"cni": ("bandwidth", "bridge", "host-local", "loopback", "portmap", "ptp")})
FLANNEL = Product("flannel", "flannel", {"flannel": ("flanneld",)})
# Container images, as archives that `ctr images import` reads.
COREDNS = Product("coredns", "CoreDNS", {"coredns": ("coredns.tar",)})
PAUSE = Product("pause", "the pause image", {"pause": ("pause.tar",)})
METRICS_SERVER = Product("metrics-server", "metrics-server", {"metrics-server": ("metrics-server.tar",)})
AGNHOST = Product("agnhost", "agnhost", {"agnhost": ("agnhost.tar",)})  # only for labs
# The Kubernetes e2e tests, and the binaries in their test images.
CONFORMANCE = Product(
    "conformance",
    "the conformance suite",
    {"suite": ("e2e.test", "ginkgo"), "images": ("agnhost", "nonewprivs", "sample-apiserver")},
)
PRODUCTS = (KUBERNETES, ETCD, CONTAINERD, RUNC, CNI, FLANNEL, COREDNS, PAUSE, METRICS_SERVER, AGNHOST, CONFORMANCE)


@dataclass(frozen=True)
class Target:
    """A product at a specific version and architecture."""

    product: Product
    version: Version
    arch: str

    @property
    def subdirectory(self) -> str:
        return f"{self.product.name}/v{self.version}"

    @property
    def key(self) -> str:
        return f"{self.subdirectory.replace('/', '-')}-linux-{self.arch}"

    @property
    def release_dir(self) -> str:
        """The directory that holds the target's binaries on a mirror or in a bundle."""
        if self.product is KUBERNETES:
            return f"release/v{self.version}/bin/linux/{self.arch}"
        return f"{self.subdirectory}/linux/{self.arch}"

    def __str__(self) -> str:
        return f"{self.product.title} {self.version} (linux/{self.arch})"


OWN_IMAGES = "images"
_IN_FILES, _IN_IMAGES = str.maketrans("/:", "+="), str.maketrans("+=", "/:")  # image names never contain + or =


@dataclass(frozen=True)
class OwnImage(Target):
    """An image that the user listed. The product's title is the image reference, which includes the version."""

    @property
    def subdirectory(self) -> str:
        return f"{OWN_IMAGES}/{self.product.title.translate(_IN_FILES)}"

    def __str__(self) -> str:
        return f"{self.product.title} (linux/{self.arch})"


@cache
def own_image(name: str, arch: str) -> OwnImage:
    """Return the target for a fully qualified image reference."""
    product = Product("image", name, {OWN_IMAGES: (f"{name.translate(_IN_FILES)}.tar",)})
    return OwnImage(product, Version(0, 0, 0), arch)


@dataclass(frozen=True)
class Binary:
    """One verified binary in the cache."""

    name: str
    component: str
    version: Version
    path: Path
    sha256: str
    size: int


ARCHITECTURES = {"x86_64": "amd64", "amd64": "amd64", "aarch64": "arm64", "arm64": "arm64"}  # uname -m -> GOARCH


def host_arch() -> str:
    """Return this machine's architecture as a GOARCH value."""
    machine = platform.machine().lower()
    arch = ARCHITECTURES.get(machine)
    if arch is None:
        raise UsageError(f"no binaries for architecture {machine!r}", hint="Supported: amd64, arm64.")
    return arch


@dataclass(frozen=True)
class Origin:
    """Where binaries came from. `build` has the details needed to reproduce a build."""

    kind: str  # release, mirror or build
    place: str
    build: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class Entry:
    """A cached target, as described by its record."""

    target: Target
    directory: Path
    origin: Origin
    fetched: datetime
    files: Mapping[str, Mapping[str, Any]]  # name -> sha256, size, mtime_ns

    @property
    def binaries(self) -> tuple[Binary, ...]:
        version, files = self.target.version, self.files
        return tuple(
            Binary(name, component, version, self.directory / name, files[name]["sha256"], files[name]["size"])
            for component, names in self.target.product.components.items()
            for name in names
        )

    @property
    def size(self) -> int:
        """Bytes on disk; hard links count once."""
        return sum({file["sha256"]: file["size"] for file in self.files.values()}.values())


def sha256_of(path: Path) -> str:
    with path.open("rb") as handle:
        return hashlib.file_digest(handle, "sha256").hexdigest()


def link(source: Path, target: Path) -> None:
    """Hard-link a file, or copy it if the file system does not support hard links."""
    try:
        target.hardlink_to(source)
    except OSError:
        shutil.copy(source, target)


RECORD = "record.json"
RECORD_SCHEMA = 1


@dataclass(frozen=True)
class Cache:
    """Binaries by product, version and architecture. An entry is created by an atomic rename and never modified."""

    root: Path

    @classmethod
    def default(cls) -> "Cache":
        return cls(cache_dir() / "artifacts")

    def directory(self, target: Target) -> Path:
        return self.root / target.subdirectory / f"linux-{target.arch}"

    def workspace(self, target: Target) -> Path:
        """Return the directory for partial downloads and build logs, kept until a fetch succeeds. Hold the lock."""
        path = self.root / "work" / target.key
        path.mkdir(parents=True, exist_ok=True)
        return path

    def lock(self, target: Target, on_wait: Callable[[], None]) -> AbstractContextManager[None]:
        """Lock a target; call `on_wait` if another process holds it."""
        return lock_file(self.root / "locks" / f"{target.key}.lock", on_wait)

    def read(self, target: Target) -> Entry | None:
        """Read an entry's record without checking its files."""
        directory = self.directory(target)
        try:
            record = json.loads((directory / RECORD).read_text())
            files = {file["name"]: file for file in record["files"]}
            fetched = datetime.fromisoformat(record["fetched"]).astimezone(UTC)
            entry = Entry(target, directory, Origin(**record["origin"]), fetched, files)
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return entry if record["schema"] == RECORD_SCHEMA and files.keys() == set(target.product.binaries) else None

    def lookup(self, target: Target) -> Entry | None:
        """Return the entry if its files are unchanged. They are hashed only if a size or mtime differs."""
        entry = self.read(target)
        if entry is None:
            return None
        unchanged = all(
            _size_and_time(entry.directory / name) == (file["size"], file["mtime_ns"])
            for name, file in entry.files.items()
        )
        return entry if unchanged or not self.verify(target) else None

    def verify(self, target: Target) -> tuple[str, ...]:
        """Hash every file and return the differences from the record."""
        entry = self.read(target)
        if entry is None:
            return (f"{RECORD} is missing or damaged",)
        problems = []
        for name, file in entry.files.items():
            path = entry.directory / name
            if not path.exists():
                problems.append(f"{name} is missing")
            elif sha256_of(path) != file["sha256"]:
                problems.append(f"{name} has changed since it was fetched")
        return tuple(problems)

    def drop(self, target: Target) -> None:
        with self.lock(target, lambda: None):
            shutil.rmtree(self.directory(target), ignore_errors=True)

    def targets(self) -> tuple[Target, ...]:
        """Return every target that has a directory in the cache."""
        targets = [
            Target(product, Version.parse(path.parent.name), path.name.removeprefix("linux-"))
            for product in PRODUCTS
            for path in (self.root / product.name).glob("v[0-9]*.[0-9]*.[0-9]*/linux-*")
        ]
        targets += [
            own_image(path.parent.name.translate(_IN_IMAGES), path.name.removeprefix("linux-"))
            for path in sorted((self.root / OWN_IMAGES).glob("*/linux-*"))
        ]
        return tuple(sorted(targets, key=lambda target: (target.product.name, target.version, target.arch)))

    def admit(self, target: Target, staging: Path, origin: Origin) -> Entry:
        """Record the verified binaries in `staging` and move them into the cache. The caller holds the lock."""
        files = []
        for name in target.product.binaries:
            path = staging / name
            path.chmod(0o755)
            size, mtime = _size_and_time(path)
            files.append({"name": name, "sha256": sha256_of(path), "size": size, "mtime_ns": mtime})
        fetched = datetime.now(UTC).replace(microsecond=0)
        record = {"schema": RECORD_SCHEMA, "files": files, "origin": asdict(origin), "fetched": fetched.isoformat()}
        (staging / RECORD).write_text(json.dumps(record, indent=2) + "\n")
        for path in staging.iterdir():  # a power loss must not leave a record without its binaries
            with path.open("rb") as handle:
                os.fsync(handle.fileno())
        directory = self.directory(target)
        directory.parent.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(directory, ignore_errors=True)  # only a damaged entry is ever replaced
        staging.rename(directory)
        return Entry(target, directory, origin, fetched, {str(file["name"]): file for file in files})


def _size_and_time(path: Path) -> tuple[int, int]:
    try:
        stat = path.stat()
    except FileNotFoundError:
        return -1, 0
    return stat.st_size, stat.st_mtime_ns


class Files(Protocol):
    """A source of files: a tree with the release site's layout, or a registry's `/v2/REPOSITORY`."""

    def read(self, path: str) -> str:
        """Read a small text file."""

    def copy(self, path: str, target: Path, sha256: str) -> None:
        """Copy a file and verify its checksum."""


class Progress(Protocol):
    """Reports the progress of a fetch."""

    def say(self, text: str) -> None:
        """Print a permanent line."""

    def status(self, text: str) -> None:
        """Show a status line, which the next call replaces."""


class Silent:
    """Discards all progress output."""

    def say(self, text: str) -> None:
        pass

    def status(self, text: str) -> None:
        pass

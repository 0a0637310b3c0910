"""Fetch binaries from the cache, a mirror, a bundle or the release site, or build them from Go modules."""

import lzma
import re
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from pathlib import Path

from cpkit.binaries.build import build
from cpkit.binaries.cache import (
    CNI,
    CONFORMANCE,
    CONTAINERD,
    COREDNS,
    ETCD,
    FLANNEL,
    KUBERNETES,
    METRICS_SERVER,
    PAUSE,
    RUNC,
    Binary,
    Cache,
    Entry,
    Files,
    Origin,
    OwnImage,
    Progress,
    Silent,
    Target,
    host_arch,
    link,
    own_image,
    sha256_of,
)
from cpkit.binaries.images import Image, image_of, pull
from cpkit.binaries.web import (
    SOURCE_HINT,
    Forbidden,
    NotThere,
    SiteUnreachable,
    open_registry,
    open_website,
    require_checksum,
    without_password,
)
from cpkit.errors import CpkitError, UsageError
from cpkit.versions import Version, version_table

KUBERNETES_SITE = "https://dl.k8s.io"
GITHUB = "https://github.com"
TAR_SUFFIXES = {".tar": "w", ".tar.gz": "w:gz", ".tgz": "w:gz", ".tar.xz": "w:xz"}


@dataclass(frozen=True)
class Registries:
    """CA certificates and credentials for private registries, keyed by host."""

    cas: Mapping[str, str] = field(default_factory=dict)
    logins: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)


OPEN = Registries()
CONTROL_PLANE_ONLY = frozenset({ETCD, COREDNS, METRICS_SERVER})  # workers never get these


@dataclass(frozen=True)
class Release:
    """Where a GitHub project publishes its binaries. File names may contain {version} and {arch}."""

    project: str
    file: str  # an archive, or the binary itself
    sums: str
    directory: str = ""  # location of the binaries in the archive


_ETCD = "etcd-v{version}-linux-{arch}"
_CONTAINERD = "containerd-static-{version}-linux-{arch}.tar.gz"  # the dynamic build needs a newer glibc than RHEL 9's
_CNI = "cni-plugins-linux-{arch}-v{version}.tgz"
RELEASES = {
    ETCD: Release("etcd-io/etcd", f"{_ETCD}.tar.gz", "SHA256SUMS", _ETCD),
    CONTAINERD: Release("containerd/containerd", _CONTAINERD, f"{_CONTAINERD}.sha256sum", "bin"),
    RUNC: Release("opencontainers/runc", "runc.{arch}", "runc.sha256sum"),
    CNI: Release("containernetworking/plugins", _CNI, f"{_CNI}.sha256", "."),
}


def runtime_targets(kubernetes: Version, arch: str = "") -> tuple[Target, ...]:
    """Return the container runtime that matches a Kubernetes version."""
    arch, table = arch or host_arch(), version_table()
    containerd = table.minor(kubernetes).containerd
    return Target(CONTAINERD, containerd, arch), Target(RUNC, table.runc, arch), Target(CNI, table.cni, arch)


def image_targets(names: Iterable[str], arch: str = "") -> tuple[Target, ...]:
    """Return the targets for images that the user listed."""
    return tuple(own_image(str(Image.parse(name)), arch or host_arch()) for name in names)


def cluster_targets(kubernetes: Version, etcd: Version, arch: str = "") -> tuple[Target, ...]:
    """Return what a cluster's nodes need, apart from the container runtime."""
    arch, table = arch or host_arch(), version_table()
    return (
        Target(KUBERNETES, kubernetes, arch),
        Target(ETCD, etcd, arch),
        Target(FLANNEL, table.flannel, arch),
        Target(COREDNS, table.coredns, arch),
        Target(PAUSE, table.pause, arch),
    )


@dataclass(frozen=True)
class Extras:
    """The optional components that an inventory enables."""

    runtime: bool = True
    metrics: bool = False
    images: Sequence[str] = ()
    network: Sequence[str] = (FLANNEL.name,)  # the products of the CNI plugin


def node_targets(kubernetes: Version, etcd: Version, extras: Extras, arch: str = "") -> tuple[Target, ...]:
    """Return everything that a cluster's nodes need."""
    return (
        *(
            target
            for target in cluster_targets(kubernetes, etcd, arch)
            if target.product is not FLANNEL or FLANNEL.name in extras.network
        ),
        *(runtime_targets(kubernetes, arch) if extras.runtime else ()),
        *([Target(METRICS_SERVER, version_table().metrics_server, arch or host_arch())] if extras.metrics else ()),
        *image_targets(extras.images, arch),
    )


def ensure(kubernetes: Version, etcd: Version) -> dict[str, Binary]:
    """Return a cluster's verified binaries by name, fetching or building those that are not cached."""
    return by_name(map(fetch, cluster_targets(kubernetes, etcd)))


def cached(kubernetes: Version, etcd: Version) -> dict[str, Binary] | None:
    """Return the Kubernetes and etcd binaries if both are cached."""
    targets = Target(KUBERNETES, kubernetes, host_arch()), Target(ETCD, etcd, host_arch())
    entries = [Cache.default().lookup(target) for target in targets]
    return by_name(filter(None, entries)) if all(entries) else None


def by_name(entries: Iterable[Entry]) -> dict[str, Binary]:
    return {binary.name: binary for entry in entries for binary in entry.binaries}


def fetch(
    target: Target,
    *,
    source: str = "auto",
    progress: Progress | None = None,
    cache: Cache | None = None,
    registries: Registries = OPEN,
) -> Entry:
    """Return a target from the cache, fetching it first if necessary. Safe to call from concurrent processes."""
    cache, progress = cache or Cache.default(), progress or Silent()
    if entry := cache.lookup(target):
        return entry
    try:
        with cache.lock(target, lambda: progress.say(f"Waiting for another cpkit process to fetch {target}")):
            if entry := cache.lookup(target):
                return entry
            workspace = cache.workspace(target)
            if source != "auto":
                origin = from_mirror(source, target, workspace, progress)
            elif isinstance(target, OwnImage):
                origin = from_registry(target, workspace, progress, registries)
            else:
                origin = _download_or_build(workspace, target, cache.root / "tools", progress)
            entry = cache.admit(target, workspace / "staging", origin)
            shutil.rmtree(workspace)
            return entry
    except OSError as error:
        raise CpkitError(
            f"{error.filename or cache.root}: {error.strerror or error}",
            hint="Nothing was cached. Free space or fix permissions there, or set XDG_CACHE_HOME.",
        ) from error


def _download_or_build(workspace: Path, target: Target, tools: Path, progress: Progress) -> Origin:
    """Put the target's binaries in workspace/staging. Build them if the site is unreachable, blocked or lacks them."""
    if target.product is CONFORMANCE:  # upstream publishes it only in gigabyte-sized archives
        return build(target, _empty(workspace / "staging"), workspace, tools, progress)
    try:
        return from_release_site(target, workspace, progress)
    except (SiteUnreachable, Forbidden, NotThere) as error:
        progress.say(f"{error.message}; building {target} from Go modules instead, which takes several minutes")
        failure = error.message
    try:
        return build(target, _empty(workspace / "staging"), workspace, tools, progress)
    except CpkitError as error:
        raise CpkitError(f"cannot download or build {target}: {failure}; {error.message}", hint=error.hint) from error


def _empty(directory: Path) -> Path:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    return directory


def from_mirror(source: str, target: Target, workspace: Path, progress: Progress) -> Origin:
    """Copy binaries from a web server, directory or tar archive that has the release site's layout."""
    staging = _empty(workspace / "staging")
    if source.startswith(("http://", "https://")):
        with open_website(source, workspace, progress) as site:
            copy_binaries(site, target, staging)
        return Origin("mirror", without_password(source))
    path = Path(source.removeprefix("file://")).expanduser()
    if path.exists():  # otherwise it may be a mistyped URL that contains a password
        progress.say(f"Copying {target} from {path}")
    if path.is_dir():
        copy_binaries(Directory(path, str(path)), target, staging)
    elif path.is_file() and tarfile.is_tarfile(path):
        with tempfile.TemporaryDirectory(dir=workspace) as unpacked:
            extract(path, Path(unpacked))
            copy_binaries(Directory(Path(unpacked), str(path)), target, staging)
    else:
        problem = "is neither a directory nor a tar archive" if path.exists() else "does not exist"
        raise UsageError(
            f"source {source} {problem}",
            hint="Pass auto, a mirror's URL or directory, or a bundle written by `cpkit artifacts export`.",
        )
    return Origin("mirror", str(path))


def from_registry(target: Target, workspace: Path, progress: Progress, registries: Registries = OPEN) -> Origin:
    image = image_of(target)
    assert image is not None  # noqa: S101 - only images are pulled
    ca, login = registries.cas.get(image.registry, ""), registries.logins.get(image.registry)
    with open_registry(image, workspace, progress, ca, login) as registry:
        pull(registry, image, target, _empty(workspace / "staging"))
    return Origin("release", image.registry)


def from_release_site(target: Target, workspace: Path, progress: Progress) -> Origin:
    """Download binaries from the upstream project's release site."""
    if image_of(target):
        return from_registry(target, workspace, progress)
    staging = _empty(workspace / "staging")
    if target.product is KUBERNETES:
        with open_website(KUBERNETES_SITE, workspace, progress) as site:
            copy_binaries(site, target, staging)
        return Origin("release", KUBERNETES_SITE)
    published = astuple(RELEASES[target.product])
    project, file, sums, directory = (text.format(version=target.version, arch=target.arch) for text in published)
    url, download = f"{GITHUB}/{project}/releases/download", workspace / "download"
    with open_website(f"{url}/v{target.version}", workspace, progress) as site:
        listed = re.search(rf"^([0-9a-f]{{64}}) [ *]{re.escape(file)}$", site.read(sums), re.MULTILINE)
        if listed is None:
            raise CpkitError(f"{sums} has no checksum for {file}", hint="Check the version and the architecture.")
        site.copy(file, download, listed[1])
    if directory:
        extract(download, _empty(workspace / "unpacked"))
    for name in target.product.binaries:
        binary = workspace / "unpacked" / directory / name if directory else download
        if not binary.is_file():
            raise NotThere(f"{file} does not contain {name}", hint=SOURCE_HINT)
        binary.rename(staging / name)
    return Origin("release", url)


def newest_patch(kubernetes: Version, source: str) -> Version | None:
    """Ask the release site or a mirror for the newest patch of a minor version; return None if that fails."""
    url = KUBERNETES_SITE if source == "auto" else source
    if url.startswith(("http://", "https://")):
        with suppress(CpkitError), open_website(url, Path(), Silent()) as site:
            return Version.parse(site.read_once(f"release/stable-{kubernetes.series}.txt").strip())
    return None


def copy_binaries(files: Files, target: Target, staging: Path) -> None:
    """Copy and verify a target's binaries. Identical files are copied once and hard-linked."""
    directory = target.release_dir
    sums = {name: parse_checksum(files.read(f"{directory}/{name}.sha256"), name) for name in target.product.binaries}
    copied: dict[str, Path] = {}
    for name, sha256 in sums.items():
        if sha256 in copied:
            link(copied[sha256], staging / name)
        else:
            files.copy(f"{directory}/{name}", staging / name, sha256)
            copied[sha256] = staging / name


def parse_checksum(text: str, name: str) -> str:
    """Parse a `.sha256` file that holds either a bare checksum or sha256sum output."""
    match = re.match(r"\s*([0-9a-fA-F]{64})(\s|$)", text)
    if match is None:
        raise CpkitError(
            f"{name}.sha256 does not contain a SHA-256 checksum; it starts with {text[:40]!r}",
            hint="This may be a login page or a proxy's error page. Open the source in a browser to check.",
        )
    return match[1].lower()


@dataclass(frozen=True)
class Directory:
    """A local directory or an unpacked tar archive."""

    root: Path
    name: str

    def read(self, path: str) -> str:
        return self._existing(path).read_text(errors="replace")

    def copy(self, path: str, target: Path, sha256: str) -> None:
        shutil.copyfile(self._existing(path), target)
        require_checksum(target, sha256, f"{self.name}: {path}")

    def _existing(self, path: str) -> Path:
        if not (self.root / path).is_file():
            contents = ", ".join(f"{entry.parent.name} {entry.name}" for entry in sorted(self.root.glob("*/v*")))
            hint = f"It contains: {contents or 'nothing'}. To create a new bundle, see: cpkit artifacts export --help"
            raise NotThere(f"{self.name} does not contain {path}", hint=hint)
        return self.root / path


def extract(archive: Path, target: Path) -> None:
    """Unpack only file contents. tarfile's extraction filters are missing in Debian 12's Python 3.11.2."""
    written: dict[str, Path] = {}
    try:
        with tarfile.open(archive) as tar:
            for entry in tar:
                path = (target / entry.name).resolve()
                if not path.is_relative_to(target.resolve()):
                    text = f"{archive} contains {entry.name}, which points outside the archive"
                    raise CpkitError(text, hint="Export the bundle again.")
                if content := tar.extractfile(entry):  # for a link, this is the content of its target
                    path.parent.mkdir(parents=True, exist_ok=True)
                    if entry.islnk() and entry.linkname in written:
                        link(written[entry.linkname], path)
                        continue
                    with path.open("wb") as file:
                        shutil.copyfileobj(content, file)
                    written[entry.name] = path
    except (tarfile.TarError, KeyError, RecursionError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise CpkitError(f"{archive} cannot be unpacked: {error}", hint="Copy or export it again.") from error


def export(entries: Sequence[Entry], destination: Path, progress: Progress) -> None:
    """Write entries as a bundle: a directory or tar archive with the release site's layout."""
    mode = next((mode for suffix, mode in TAR_SUFFIXES.items() if destination.name.endswith(suffix)), None)
    if mode is None or destination.is_dir():
        if destination.is_file():
            hint = f"Pass a directory, or a file name that ends in one of: {', '.join(TAR_SUFFIXES)}."
            raise UsageError(f"{destination} is a file, but not a tar archive", hint=hint)
        _write_directory(entries, destination, progress)
        return
    destination.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=destination.parent, prefix=f".{destination.name}.") as scratch:
        _write_directory(entries, Path(scratch) / "bundle", progress)
        progress.say(f"Packing {destination.name}")
        with tarfile.open(Path(scratch) / "tar", mode) as tar:  # type: ignore[call-overload]
            for path in sorted((Path(scratch) / "bundle").iterdir()):
                tar.add(path, path.name)
        (Path(scratch) / "tar").replace(destination)


def _write_directory(entries: Sequence[Entry], root: Path, progress: Progress) -> None:
    for entry in entries:
        progress.say(f"Copying {entry.target}")
        directory = root / entry.target.release_dir
        directory.mkdir(parents=True, exist_ok=True)
        copied: dict[str, Path] = {}
        for binary in entry.binaries:
            path = directory / binary.name
            path.unlink(missing_ok=True)
            if binary.sha256 in copied:
                link(copied[binary.sha256], path)
            else:
                shutil.copy(binary.path, path)
                copied[binary.sha256] = path
                if sha256_of(path) != binary.sha256:
                    hint = "Run `cpkit artifacts verify --drop`, then run the same command again."
                    raise CpkitError(f"{binary.path} is damaged", hint=hint)
            (directory / f"{binary.name}.sha256").write_text(f"{binary.sha256}  {binary.name}\n")

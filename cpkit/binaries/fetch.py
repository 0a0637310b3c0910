"""Fetch binaries: from the cache, a mirror or bundle, the release site, or by a build from Go modules."""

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
    """What registries need that are not open to all, each by its host."""

    cas: Mapping[str, str] = field(default_factory=dict)
    logins: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)


OPEN = Registries()
CONTROL_PLANE_ONLY = frozenset({ETCD, COREDNS, METRICS_SERVER})  # workers never get these


@dataclass(frozen=True)
class Release:
    """Where a project on GitHub publishes its binaries; the names may have {version} and {arch} in them."""

    project: str
    file: str  # an archive, or the one program itself
    sums: str
    folder: str = ""  # of the programs in the archive


_ETCD = "etcd-v{version}-linux-{arch}"
_CONTAINERD = "containerd-static-{version}-linux-{arch}.tar.gz"  # the other one needs a newer glibc than RHEL 9 has
_CNI = "cni-plugins-linux-{arch}-v{version}.tgz"
RELEASES = {
    ETCD: Release("etcd-io/etcd", f"{_ETCD}.tar.gz", "SHA256SUMS", _ETCD),
    CONTAINERD: Release("containerd/containerd", _CONTAINERD, f"{_CONTAINERD}.sha256sum", "bin"),
    RUNC: Release("opencontainers/runc", "runc.{arch}", "runc.sha256sum"),
    CNI: Release("containernetworking/plugins", _CNI, f"{_CNI}.sha256", "."),
}


def runtime_targets(kubernetes: Version, arch: str = "") -> tuple[Target, ...]:
    """The container runtime that goes with a version of Kubernetes."""
    arch, table = arch or host_arch(), version_table()
    containerd = table.minor(kubernetes).containerd
    return Target(CONTAINERD, containerd, arch), Target(RUNC, table.runc, arch), Target(CNI, table.cni, arch)


def image_targets(names: Iterable[str], arch: str = "") -> tuple[Target, ...]:
    """The images that a user has named."""
    return tuple(own_image(str(Image.parse(name)), arch or host_arch()) for name in names)


def cluster_targets(kubernetes: Version, etcd: Version, arch: str = "") -> tuple[Target, ...]:
    """What the nodes of a cluster need beside a runtime."""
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
    """What an inventory asks for beside the parts of every cluster."""

    runtime: bool = True
    metrics: bool = False
    images: Sequence[str] = ()
    flannel: bool = True


def node_targets(kubernetes: Version, etcd: Version, extras: Extras, arch: str = "") -> tuple[Target, ...]:
    """All that the nodes of a cluster need."""
    return (
        *(
            target
            for target in cluster_targets(kubernetes, etcd, arch)
            if extras.flannel or target.product is not FLANNEL
        ),
        *(runtime_targets(kubernetes, arch) if extras.runtime else ()),
        *([Target(METRICS_SERVER, version_table().metrics_server, arch or host_arch())] if extras.metrics else ()),
        *image_targets(extras.images, arch),
    )


def ensure(
    kubernetes: Version, etcd: Version, *, source: str = "auto", progress: Progress | None = None
) -> dict[str, Binary]:
    """Return the verified binaries of a cluster by name; fetch or build those that the cache lacks."""
    return by_name(fetch(target, source=source, progress=progress) for target in cluster_targets(kubernetes, etcd))


def cached(kubernetes: Version, etcd: Version) -> dict[str, Binary] | None:
    """Return the binaries of Kubernetes and etcd if the cache has both."""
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
    """Return a target from the cache; fetch it first if need be. Safe beside other processes."""
    cache, progress = cache or Cache.default(), progress or Silent()
    if entry := cache.lookup(target):
        return entry
    try:
        with cache.lock(target, lambda: progress.say(f"Another cpkit is fetching {target}; waiting for it")):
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
    """Put the target's binaries into workspace/staging; build them only if the release site never responds."""
    if target.product is CONFORMANCE:  # it is published as archives of a gigabyte
        return build(target, _empty(workspace / "staging"), workspace, tools, progress)
    try:
        return from_release_site(target, workspace, progress)
    except SiteUnreachable as error:
        progress.say(f"{error.message}; building {target} from Go modules instead, which takes minutes")
        failure = error.message
    try:
        return build(target, _empty(workspace / "staging"), workspace, tools, progress)
    except CpkitError as error:
        raise CpkitError(f"no source has {target}: {failure}; {error.message}", hint=error.hint) from error


def _empty(directory: Path) -> Path:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    return directory


def from_mirror(source: str, target: Target, workspace: Path, progress: Progress) -> Origin:
    """Take binaries from a web server, a directory or a tar, all of which have the release site's layout."""
    staging = _empty(workspace / "staging")
    if source.startswith(("http://", "https://")):
        with open_website(source, workspace, progress) as site:
            copy_binaries(site, target, staging)
        return Origin("mirror", without_password(source))
    path = Path(source.removeprefix("file://")).expanduser()
    if path.exists():  # or else it may be a mistyped URL, with a password
        progress.say(f"Copying {target} from {path}")
    if path.is_dir():
        copy_binaries(Directory(path, str(path)), target, staging)
    elif path.is_file() and tarfile.is_tarfile(path):
        with tempfile.TemporaryDirectory(dir=workspace) as unpacked:
            extract(path, Path(unpacked))
            copy_binaries(Directory(Path(unpacked), str(path)), target, staging)
    else:
        what = "is neither a directory nor a tar" if path.exists() else "does not exist"
        raise UsageError(
            f"source {source} {what}",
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
    """Download binaries from where their projects publish them."""
    if image_of(target):
        return from_registry(target, workspace, progress)
    staging = _empty(workspace / "staging")
    if target.product is KUBERNETES:
        with open_website(KUBERNETES_SITE, workspace, progress) as site:
            copy_binaries(site, target, staging)
        return Origin("release", KUBERNETES_SITE)
    published = astuple(RELEASES[target.product])
    project, file, sums, folder = (text.format(version=target.version, arch=target.arch) for text in published)
    url, download = f"{GITHUB}/{project}/releases/download", workspace / "download"
    with open_website(f"{url}/v{target.version}", workspace, progress) as site:
        listed = re.search(rf"^([0-9a-f]{{64}}) [ *]{re.escape(file)}$", site.read(sums), re.MULTILINE)
        if listed is None:
            raise CpkitError(f"{sums} does not list {file}", hint="Check the version and the architecture.")
        site.copy(file, download, listed[1])
    if folder:
        extract(download, _empty(workspace / "unpacked"))
    for name in target.product.binaries:
        program = workspace / "unpacked" / folder / name if folder else download
        if not program.is_file():
            raise NotThere(f"{file} does not contain {name}", hint=SOURCE_HINT)
        program.rename(staging / name)
    return Origin("release", url)


def newest_patch(kubernetes: Version, source: str) -> Version | None:
    """Ask the release site, or a mirror of it, for the newest patch of a minor; None where nobody says."""
    url = KUBERNETES_SITE if source == "auto" else source
    if url.startswith(("http://", "https://")):
        with suppress(CpkitError), open_website(url, Path(), Silent()) as site:
            return Version.parse(site.read_once(f"release/stable-{kubernetes.series}.txt").strip())
    return None


def copy_binaries(files: Files, target: Target, staging: Path) -> None:
    """Copy and verify a target's binaries; those with the same content are copied once and linked."""
    folder = target.release_dir
    sums = {name: parse_checksum(files.read(f"{folder}/{name}.sha256"), name) for name in target.product.binaries}
    copied: dict[str, Path] = {}
    for name, sha256 in sums.items():
        if sha256 in copied:
            link(copied[sha256], staging / name)
        else:
            files.copy(f"{folder}/{name}", staging / name, sha256)
            copied[sha256] = staging / name


def parse_checksum(text: str, name: str) -> str:
    """Read a `.sha256` file, bare or as sha256sum writes it."""
    match = re.match(r"\s*([0-9a-fA-F]{64})(\s|$)", text)
    if match is None:
        raise CpkitError(
            f"{name}.sha256 does not contain a SHA-256 but {text[:40]!r}",
            hint="It may be a login page or a proxy's error. Open the source in a browser.",
        )
    return match[1].lower()


@dataclass(frozen=True)
class Directory:
    """A directory, or an unpacked tar."""

    root: Path
    name: str

    def read(self, path: str) -> str:
        return self._existing(path).read_text(errors="replace")

    def copy(self, path: str, target: Path, sha256: str) -> None:
        shutil.copyfile(self._existing(path), target)
        require_checksum(target, sha256, f"{self.name}: {path}")

    def _existing(self, path: str) -> Path:
        if not (self.root / path).is_file():
            held = [f"{each.parent.name} {each.name}" for each in sorted(self.root.glob("*/v*"))]
            hint = f"It contains: {', '.join(held) or 'nothing'}. A new bundle: cpkit artifacts export --help"
            raise NotThere(f"{self.name} does not contain {path}", hint=hint)
        return self.root / path


def extract(archive: Path, target: Path) -> None:
    """Unpack the contents of files, and nothing else: Debian 12 has Python 3.11.2, whose tarfile has no filters."""
    written: dict[str, Path] = {}
    try:
        with tarfile.open(archive) as tar:
            for entry in tar:
                path = (target / entry.name).resolve()
                if not path.is_relative_to(target.resolve()):
                    raise CpkitError(f"{archive} has {entry.name}, which is outside of it", hint="Export it again.")
                if content := tar.extractfile(entry):  # of a link, that of the entry which it names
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
    """Write entries as a bundle: a directory or a tar with the release site's layout."""
    mode = next((mode for suffix, mode in TAR_SUFFIXES.items() if destination.name.endswith(suffix)), None)
    if mode is None or destination.is_dir():
        if destination.is_file():
            raise UsageError(f"{destination} is a file", hint=f"Name a directory or a file: {', '.join(TAR_SUFFIXES)}.")
        _write_directory(entries, destination, progress)
        return
    destination.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=destination.parent, prefix=f".{destination.name}.") as folder:
        _write_directory(entries, Path(folder) / "bundle", progress)
        progress.say(f"Packing {destination.name}")
        with tarfile.open(Path(folder) / "tar", mode) as tar:  # type: ignore[call-overload]
            for path in sorted((Path(folder) / "bundle").iterdir()):
                tar.add(path, path.name)
        (Path(folder) / "tar").replace(destination)


def _write_directory(entries: Sequence[Entry], root: Path, progress: Progress) -> None:
    for entry in entries:
        progress.say(f"Copying {entry.target}")
        folder = root / entry.target.release_dir
        folder.mkdir(parents=True, exist_ok=True)
        copied: dict[str, Path] = {}
        for binary in entry.binaries:
            path = folder / binary.name
            path.unlink(missing_ok=True)
            if binary.sha256 in copied:
                link(copied[binary.sha256], path)
            else:
                shutil.copy(binary.path, path)
                copied[binary.sha256] = path
                if sha256_of(path) != binary.sha256:
                    hint = "Run `cpkit artifacts verify --drop`, then this again."
                    raise CpkitError(f"{binary.path} is damaged", hint=hint)
            (folder / f"{binary.name}.sha256").write_text(f"{binary.sha256}  {binary.name}\n")

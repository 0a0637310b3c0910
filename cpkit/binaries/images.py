"""Create image archives for containerd to import, either from a binary or by pulling from a registry."""

import hashlib
import io
import json
import re
import shutil
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cpkit.binaries.cache import AGNHOST, COREDNS, FLANNEL, METRICS_SERVER, PAUSE, Files, OwnImage, Target, sha256_of
from cpkit.errors import CpkitError

OCI = "application/vnd.oci.image"
DOCKER = "application/vnd.docker.distribution.manifest"
INDEXES = (f"{OCI}.index.v1+json", f"{DOCKER}.list.v2+json")
MANIFESTS = (f"{OCI}.manifest.v1+json", f"{DOCKER}.v2+json")
DIGEST = r"sha256:[0-9a-f]{64}"
_NAME = re.compile(
    r"(?:(?P<registry>localhost|[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+|[A-Za-z0-9.-]+:[0-9]+)/)?"
    r"(?P<repository>[a-z0-9][a-z0-9._-]*(?:/[a-z0-9][a-z0-9._-]*)*)"
    rf"(?::(?P<tag>[A-Za-z0-9_][A-Za-z0-9_.-]*))?(?:@(?P<digest>{DIGEST}))?"
)
LONGEST_NAME = 200  # characters; the name becomes part of file names
HUB = "docker.io"
OTHER_ARCH = "Build the image for that architecture too, or use a different image."


@dataclass(frozen=True)
class Image:
    """A fully qualified image reference."""

    registry: str
    repository: str
    tag: str  # or a digest

    @classmethod
    def parse(cls, text: str) -> "Image":
        """Apply the kubelet's defaults to an image reference; raise ValueError if it is invalid."""
        match = _NAME.fullmatch(text) if len(text) <= LONGEST_NAME else None
        if match is None:
            raise ValueError(f"{text[:LONGEST_NAME]!r} is not a valid image name, such as registry.example.org/app:1.2")
        registry, repository = match["registry"] or HUB, match["repository"]
        official = "library/" if registry == HUB and "/" not in repository else ""
        return cls(registry, f"{official}{repository}", match["digest"] or match["tag"] or "latest")

    def __str__(self) -> str:
        return f"{self.registry}/{self.repository}{'@' if ':' in self.tag else ':'}{self.tag}"


def server_of(registry: str) -> str:
    """Return the host that serves a registry's API."""
    return f"registry-1.{HUB}" if registry == HUB else registry


def image_of(target: Target) -> Image | None:
    """Return the image in which a target is published, or None if it is not published as an image."""
    if isinstance(target, OwnImage):
        return Image.parse(target.product.title)
    version = target.version
    return {
        COREDNS: Image("registry.k8s.io", "coredns/coredns", f"v{version}"),
        PAUSE: Image("registry.k8s.io", "pause", str(version)),
        METRICS_SERVER: Image("registry.k8s.io", "metrics-server/metrics-server", f"v{version}"),
        AGNHOST: Image("registry.k8s.io", "e2e-test-images/agnhost", str(version)),
        FLANNEL: Image("ghcr.io", "flannel-io/flannel", f"v{version}"),
    }.get(target.product)


def write_image(binary: Path, image: Image, arch: str, archive: Path) -> None:
    """Create an image that contains a single static binary."""
    layer = archive.with_suffix(".layer")
    with tarfile.open(layer, "w") as tar:
        entry = tarfile.TarInfo(binary.name)  # omits this machine's timestamps and owners
        entry.size, entry.mode = binary.stat().st_size, 0o755
        with binary.open("rb") as content:
            tar.addfile(entry, content)
    digest, size = sha256_of(layer), layer.stat().st_size
    config = _json(
        {
            "architecture": arch,
            "os": "linux",
            "config": {"Entrypoint": [f"/{binary.name}"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
    )
    manifest = _json(
        {
            "schemaVersion": 2,
            "mediaType": MANIFESTS[0],
            "config": _descriptor(config, f"{OCI}.config.v1+json"),
            "layers": [{"mediaType": f"{OCI}.layer.v1.tar", "digest": f"sha256:{digest}", "size": size}],
        }
    )
    write_archive(image, manifest, {digest: layer, hashlib.sha256(config).hexdigest(): config}, archive)
    layer.unlink()


def write_archive(image: Image, manifest: bytes, blobs: Mapping[str, bytes | Path], archive: Path) -> None:
    """Write an OCI archive, annotated with the image name that `ctr images import` expects."""
    named = _descriptor(manifest, json.loads(manifest).get("mediaType", MANIFESTS[0])) | {
        "annotations": {"io.containerd.image.name": str(image), "org.opencontainers.image.ref.name": image.tag}
    }
    files: dict[str, bytes | Path] = {
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": [named]}),
        f"blobs/sha256/{hashlib.sha256(manifest).hexdigest()}": manifest,
        **{f"blobs/sha256/{digest}": content for digest, content in blobs.items()},
    }
    with tarfile.open(archive, "w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content) if isinstance(content, bytes) else content.stat().st_size
            with io.BytesIO(content) if isinstance(content, bytes) else content.open("rb") as stream:
                tar.addfile(entry, stream)


def _json(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value).encode()


def _descriptor(content: bytes, kind: str) -> dict[str, Any]:
    return {"mediaType": kind, "digest": f"sha256:{hashlib.sha256(content).hexdigest()}", "size": len(content)}


def pull(registry: Files, image: Image, target: Target, staging: Path) -> None:
    """Pull an image, and keep either its archive or the one binary that the target needs."""
    try:
        manifest = _read_manifest(registry, image, image.tag)
        if index := json.loads(manifest).get("manifests"):
            manifest = _read_manifest(registry, image, _for_platform(index, target.arch, image))
        body = json.loads(manifest)
        config, *layers = (_copy_blob(registry, blob["digest"], staging) for blob in (body["config"], *body["layers"]))
        arch = json.loads(config.read_bytes())["architecture"]
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise CpkitError(f"{image} is not a container image: {error!r}", hint="Check the image name.") from error
    if arch != target.arch:
        raise CpkitError(f"{image} is built for {arch}, but {target.arch} is required", hint=OTHER_ARCH)
    (name,) = target.product.binaries
    if name.endswith(".tar"):
        write_archive(image, manifest, {blob.name: blob for blob in (config, *layers)}, staging / name)
    else:
        _extract(layers, name, staging, image)
    for blob in {config, *layers}:
        blob.unlink()


def _read_manifest(registry: Files, image: Image, tag: str) -> bytes:
    manifest = registry.read(f"manifests/{tag}").encode()
    if ":" in tag and f"sha256:{hashlib.sha256(manifest).hexdigest()}" != tag:
        raise CpkitError(f"the manifest of {image} has the wrong checksum", hint="Run the same command again.")
    return manifest


def _copy_blob(registry: Files, digest: str, staging: Path) -> Path:
    if not re.fullmatch(DIGEST, digest):  # it is used as a file name
        raise ValueError(f"{digest[:80]} is not a SHA-256 digest")
    path = staging / digest.removeprefix("sha256:")
    registry.copy(f"blobs/{digest}", path, path.name)
    return path


def _for_platform(index: list[dict[str, Any]], arch: str, image: Image) -> str:
    for manifest in index:
        if manifest.get("platform", {}).get("architecture") == arch and manifest["platform"].get("os") == "linux":
            return str(manifest["digest"])
    raise CpkitError(f"{image} is not published for linux/{arch}", hint=OTHER_ARCH)


def _extract(layers: list[Path], name: str, staging: Path, image: Image) -> None:
    for layer in reversed(layers):
        with tarfile.open(layer) as tar:
            for entry in tar:
                if entry.isfile() and Path(entry.name).name == name and (content := tar.extractfile(entry)):
                    with (staging / name).open("wb") as file:
                        shutil.copyfileobj(content, file)
                    return
    raise CpkitError(f"{image} does not contain {name}")

"""Images are built from one program, or pulled from a registry with every blob verified."""

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries.cache import COREDNS, FLANNEL, Silent, Target
from cpkit.binaries.images import INDEXES, MANIFESTS, Image, pull, write_image
from cpkit.binaries.web import Tampered, open_website
from cpkit.errors import CpkitError
from cpkit.versions import Version
from tests.contract.artifact_server import Site, serve

DNS = Target(COREDNS, Version(1, 14, 2), "amd64")
NETWORK = Target(FLANNEL, Version(0, 28, 11), "amd64")
IMAGE = Image("registry.example.org", "dns", "v1")
MANIFESTS_PATH, BLOBS_PATH = "/v2/dns/manifests", "/v2/dns/blobs"


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def files(archive: Path) -> dict[str, bytes]:
    with tarfile.open(archive) as tar:
        return {entry.name: file.read() for entry in tar if (file := tar.extractfile(entry))}


def read_archive(archive: Path) -> tuple[dict[str, Any], dict[str, Any], list[bytes]]:
    """Return the index entry, the configuration and the layers of an archive's image, with their digests checked."""
    contents = files(archive)

    def blob(descriptor: dict[str, Any]) -> bytes:
        content = contents[f"blobs/{descriptor['digest'].replace(':', '/')}"]
        assert (digest(content), len(content)) == (descriptor["digest"], descriptor["size"])
        return content

    (entry,) = json.loads(contents["index.json"])["manifests"]
    manifest = json.loads(blob(entry))
    return entry, json.loads(blob(manifest["config"])), [blob(layer) for layer in manifest["layers"]]


def publish(site: Site, layer: bytes, *, arch: str = "amd64") -> None:
    """Publish an image with one layer and an index of platforms, as registries do."""
    config = json.dumps({"architecture": arch, "os": "linux"}).encode()
    blobs = {digest(blob): blob for blob in (config, layer)}
    manifest = json.dumps(
        {
            "mediaType": MANIFESTS[0],
            "config": {"digest": digest(config), "size": len(config)},
            "layers": [{"digest": digest(layer), "size": len(layer)}],
        }
    ).encode()
    platform = {"architecture": arch, "os": "linux"}
    index = {"mediaType": INDEXES[0], "manifests": [{"digest": digest(manifest), "platform": platform}]}
    site.files[f"{MANIFESTS_PATH}/v1"] = json.dumps(index).encode()
    site.files[f"{MANIFESTS_PATH}/{digest(manifest)}"] = manifest
    site.files |= {f"{BLOBS_PATH}/{name}": content for name, content in blobs.items()}


def pull_image(site: Site, target: Target, folder: Path) -> Path:
    staging = folder / "staging"
    staging.mkdir()
    with open_website(f"{site.url}/v2/dns", folder, Silent()) as registry:
        pull(registry, IMAGE, target, staging)
    (archive,) = staging.iterdir()
    return archive


def test_a_built_image_has_its_name_and_starts_its_program(tmp_path: Path) -> None:
    program = tmp_path / "coredns"
    program.write_bytes(b"a program")
    write_image(program, IMAGE, "arm64", tmp_path / "coredns.tar")
    entry, config, (layer,) = read_archive(tmp_path / "coredns.tar")
    assert entry["annotations"]["io.containerd.image.name"] == "registry.example.org/dns:v1"
    assert (config["architecture"], config["config"]["Entrypoint"]) == ("arm64", ["/coredns"])
    assert config["rootfs"]["diff_ids"] == [digest(layer)]
    with tarfile.open(fileobj=io.BytesIO(layer)) as tar:
        assert [(member.name, member.mode) for member in tar] == [("coredns", 0o755)]


def test_the_image_of_the_right_platform_is_pulled(tmp_path: Path) -> None:
    with serve(Site()) as site:
        publish(site, b"a layer")
        archive = pull_image(site, DNS, tmp_path)
    entry, config, layers = read_archive(archive)
    assert archive.name == "coredns.tar"
    assert entry["annotations"]["io.containerd.image.name"] == str(IMAGE)
    assert (config["architecture"], layers) == ("amd64", [b"a layer"])


def test_a_program_is_extracted_from_its_image(tmp_path: Path) -> None:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        entry = tarfile.TarInfo("opt/bin/flanneld")
        entry.size = 7
        tar.addfile(entry, io.BytesIO(b"flannel"))
    with serve(Site()) as site:
        publish(site, gzip.compress(layer.getvalue()))
        program = pull_image(site, NETWORK, tmp_path)
    assert (program.name, program.read_bytes()) == ("flanneld", b"flannel")


def test_a_wrong_digest_and_a_missing_platform_are_refused(tmp_path: Path) -> None:
    with serve(Site()) as site:
        publish(site, b"a layer")
        site.files[f"{BLOBS_PATH}/{digest(b'a layer')}"] = b"another"
        with pytest.raises(Tampered, match="wrong checksum"):
            pull_image(site, DNS, tmp_path)
        publish(site, b"a layer", arch="s390x")
        (tmp_path / "other").mkdir()
        with pytest.raises(CpkitError, match="not published for linux/amd64"):
            pull_image(site, DNS, tmp_path / "other")


def test_an_image_of_another_architecture_is_refused_also_without_an_index(tmp_path: Path) -> None:
    with serve(Site()) as site:
        publish(site, b"layer", arch="arm64")
        (manifest,) = (body for path, body in site.files.items() if path.startswith(f"{MANIFESTS_PATH}/sha256"))
        site.files[f"{MANIFESTS_PATH}/v1"] = manifest
        with pytest.raises(CpkitError, match="is built for arm64, but amd64 is required"):
            pull_image(site, DNS, tmp_path)


@pytest.mark.parametrize(
    "answer", [b"<html>", b"[]", b"{}", b'{"config": {"digest": "sha256:../../outside"}, "layers": []}']
)
def test_an_answer_that_is_no_image_is_refused(tmp_path: Path, answer: bytes) -> None:
    with (
        serve(Site({f"{MANIFESTS_PATH}/v1": answer})) as site,
        pytest.raises(CpkitError, match="not a container image"),
    ):
        pull_image(site, DNS, tmp_path)


@pytest.mark.parametrize(
    ("name", "whole"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("team/app:1.2", "docker.io/team/app:1.2"),
        ("registry.example.org/a/b:v1", "registry.example.org/a/b:v1"),
        ("registry:5000/app", "registry:5000/app:latest"),
        (f"localhost/app:1@{digest(b'')}", f"localhost/app@{digest(b'')}"),
    ],
)
def test_names_are_completed_as_the_kubelet_does(name: str, whole: str) -> None:
    assert str(Image.parse(name)) == whole


@pytest.mark.parametrize("name", ["", "App", "a b", "a/../b", "https://example.org/app", "app:%i", "a" * 201, "app\n"])
def test_what_is_no_name_of_an_image_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="is not a valid image name"):
        Image.parse(name)

"""Build the operator's image locally and load it into a lab cluster, which has no registry."""

import hashlib
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

from cpkit.binaries.cache import Cache, host_arch
from cpkit.errors import CpkitError, UsageError
from cpkit.inventory.cluster import Cluster
from cpkit.lab.engine import Engine, engine_errors, find_engine
from cpkit.lab.image import build_debian
from cpkit.operations.lab.web import import_images
from cpkit.paths import ansible_root
from cpkit.runs.run import Listener

REPOSITORY = "localhost/cpkit-operator"
BASE = "localhost/cpkit-operator-base:bookworm"
BASE_PACKAGES = ("python3-venv", "openssh-client", "ca-certificates")
BASE_PYTHON = "3.11"  # the version in that Debian release
PLATFORMS = {"amd64": "x86_64", "arm64": "aarch64"}


def load_image(cluster: Cluster, listener: Listener) -> str:
    """Build the operator's image from this checkout, load it on the control-plane nodes, and return its name."""
    engine = find_engine()
    archive = Cache.default().root / "lab" / "operator.tar"
    listener.say("building the operator's image")
    image = _build(engine)
    archive.parent.mkdir(parents=True, exist_ok=True)
    archive.unlink(missing_ok=True)
    with engine_errors("saving the operator's image"):
        engine.client.image.save(image, output=archive)
    import_images(cluster.control_plane, archive)
    return image


def _build(engine: Engine) -> str:
    """Build the image from the regular Containerfile with locally collected wheels, and return its name."""
    if not (ansible_root() / "Containerfile").is_file():
        raise UsageError("building the operator's image needs cpkit's source", hint="Run cpkit from a Git checkout.")
    if not engine.client.image.exists(BASE):
        build_debian(engine, BASE, BASE_PACKAGES)
    with tempfile.TemporaryDirectory(prefix="cpkit-image-") as directory:
        _collect_wheels(Path(directory))
        name = f"{REPOSITORY}:{_digest(Path(directory))}"
        if not engine.client.image.exists(name):
            file = ansible_root() / "Containerfile"
            arguments = {"BASE": BASE, "PACKAGE": "cpkit", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/tmp/cpkit"}  # noqa: S108
            with engine_errors("building the operator's image"):  # the cache does not notice a changed package
                engine.client.legacy_build(directory, file=file, build_args=arguments, tags=name, cache=False)
        return name


def _digest(wheels: Path) -> str:
    """Return an image tag based on the content of cpkit's wheel and the names of the other wheels."""
    digest = hashlib.sha256(repr(sorted(path.name for path in wheels.iterdir())).encode())
    digest.update(next(wheels.glob("cpkit-*.whl")).read_bytes())
    return digest.hexdigest()[:12]


def _collect_wheels(directory: Path) -> None:
    """Collect the wheels of cpkit and its dependencies for the image's Python version."""
    wheel_options = ["--wheel-dir", str(directory), "--no-deps"]
    # etcd3 is the only dependency that is not published as a wheel.
    _pip("wheel", *wheel_options, str(ansible_root()), f"etcd3=={version('etcd3')}")
    download_options = [
        "--dest",
        str(directory),
        "--find-links",
        str(directory),
        "--only-binary=:all:",
        "--python-version",
        BASE_PYTHON,
    ]
    for system in ("manylinux2014", "manylinux_2_28"):
        download_options += ["--platform", f"{system}_{PLATFORMS[host_arch()]}"]
    _pip("download", *download_options, "cpkit[operator,s3]")


def _pip(*words: str) -> None:
    done = subprocess.run([sys.executable, "-m", "pip", *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise CpkitError(f"pip {words[0]} failed: {done.stderr.strip().splitlines()[-1]}")

"""Build the image for lab hosts: a minimal Debian, created with mmdebstrap."""

import hashlib
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

from cpkit.errors import CpkitError
from cpkit.lab.engine import Engine, engine_errors, find_engine
from cpkit.lab.traits import DEFAULT_SUITE, SUITES
from cpkit.paths import cache_dir

REPOSITORY = "localhost/cpkit-lab"
IMAGE_PACKAGES = (
    *("systemd", "systemd-sysv", "dbus", "openssh-server", "sudo", "python3", "ca-certificates", "curl", "kmod"),
    *("procps", "iproute2", "iputils-ping", "nftables", "haproxy", "keepalived"),
    *("containerd", "runc", "containernetworking-plugins"),
)
LEFT_OUT = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*", "/usr/share/info/*")  # a third of the image
RECIPE = Path(__file__).with_name("recipe")


def image_tag(suite: str) -> str:
    """Return the image's name, whose tag is a hash of everything that goes into the image."""
    digest = hashlib.sha256(repr((suite, IMAGE_PACKAGES, LEFT_OUT)).encode())
    for path in sorted(RECIPE.rglob("*")):
        if path.is_file():
            digest.update(f"{path.relative_to(RECIPE)}\0".encode() + path.read_bytes())
    return f"{REPOSITORY}:{digest.hexdigest()[:12]}"


def ensure_image(engine: Engine, suite: str, progress: Callable[[str], None]) -> str:
    """Build the base image unless the engine already has it."""
    tag = image_tag(suite)
    if not engine.client.image.exists(tag):
        progress("image: building, which takes several minutes")
        setup = shlex.join(["sh", str(RECIPE / "setup.sh"), str(RECIPE)])
        build_debian(engine, tag, IMAGE_PACKAGES, f'--customize-hook={setup} "$1"', suite=suite)
    return tag


def build_debian(engine: Engine, tag: str, packages: Iterable[str], *options: str, suite: str = DEFAULT_SUITE) -> None:
    """Build an image of Debian packages with mmdebstrap."""
    if shutil.which("mmdebstrap") is None:
        raise CpkitError(
            "cannot build the lab's base image: mmdebstrap is not installed",
            hint="On Debian or Ubuntu: apt-get install --no-install-recommends mmdebstrap debian-archive-keyring",
        )
    cache_dir().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="lab-image-", dir=cache_dir()) as scratch:
        tree = Path(scratch) / "root.tar"
        command = mmdebstrap_command(suite, tree, packages, options)
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            errors = [line for line in done.stderr.splitlines() if line.startswith("E: ")] or [done.stderr[-300:]]
            raise CpkitError(f"mmdebstrap failed: {errors[0]}", hint="Check that a Debian mirror is reachable.")
        with engine_errors("cannot import the base image"):
            engine.client.image.import_(tree, tag=tag, changes=['CMD ["/sbin/init"]'])


def mmdebstrap_command(suite: str, target: Path, packages: Iterable[str], options: Iterable[str]) -> list[str]:
    command = ["mmdebstrap", "--variant=minbase", f"--include={','.join(packages)}", *options]
    command += [f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT]
    if proxy := _output("apt-config", "dump", "--format", "%v", "Acquire::http::Proxy").strip():
        command.append(f'--aptopt=Acquire::http::Proxy "{proxy}"')
    return [*command, suite, str(target), *debian_mirrors(suite, _output("apt-get", "update", "--print-uris"))]


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def debian_mirrors(suite: str, listed: str) -> list[str]:
    """Return sources for a suite from the Debian mirrors that apt uses here; [] selects mmdebstrap's default."""
    indexes = dict.fromkeys(re.findall(r"^'(\S+)/dists/(\S+)/main/binary-", listed, re.MULTILINE))
    for host in dict.fromkeys((suite, DEFAULT_SUITE, *SUITES.values())):
        # Third-party repositories reuse Debian's suite names. A Debian mirror's path ends in debian or debian-security.
        parts = {
            (uri, part)
            for uri, part in indexes
            if part in {host, f"{host}-updates", f"{host}-security"} and "debian" in uri.rpartition("/")[2]
        }
        if any(part == host for _, part in parts):  # the updates suites alone cannot install a system
            return [f"deb {uri} {part.replace(host, suite)} main" for uri, part in indexes if (uri, part) in parts]
    return []


def remove_images() -> int:
    """Delete the cached base images, and return how many there were."""
    images = {image.id: image for image in find_engine().client.image.list(REPOSITORY)}
    with engine_errors("cannot delete the base image", hint="Another lab may be using it: cpkit lab list"):
        for image in images.values():
            image.remove()
    return len(images)

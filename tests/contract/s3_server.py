"""Run a real S3 server on loopback: versitygw on a directory, built once from Go modules."""

import fcntl
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

from cpkit.binaries.build import Compiler, find_go
from cpkit.binaries.cache import Silent, host_arch
from cpkit.paths import cache_dir
from tests.contract.processes import free_port, wait_until_listening

MODULE, VERSION, GO = "github.com/versity/versitygw", "v1.8.0", (1, 26)


@dataclass(frozen=True)
class S3Server:
    """A running server and its credentials."""

    root: Path
    port: int
    access: str
    secret: str

    def location(self, prefix: str, bucket: str = "backups") -> str:
        return f"s3://{bucket}/{prefix}?endpoint=http://127.0.0.1:{self.port}&region=us-east-1"

    def environment(self) -> dict[str, str]:
        """Return the variables from which clients take their credentials."""
        return {
            "AWS_ACCESS_KEY_ID": self.access,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
        }


@contextmanager
def s3_server(root: Path) -> Iterator[S3Server]:
    """Run a server with one bucket, `backups`."""
    binary = build()
    (root / "buckets" / "backups").mkdir(parents=True)
    (root / "meta").mkdir()
    port = free_port()
    server = S3Server(root / "buckets", port, "tester", Random(0).randbytes(16).hex())
    env = os.environ | {"ROOT_ACCESS_KEY": server.access, "ROOT_SECRET_KEY": server.secret}
    log = (root / "log").open("wb")
    # Keep metadata in sidecar files, because not every file system has extended attributes.
    argv = [str(binary), "--port", f"127.0.0.1:{port}", "posix", "--sidecar", str(root / "meta"), str(server.root)]
    process = subprocess.Popen(argv, stdout=log, stderr=log, env=env)
    log.close()
    try:
        wait_until_listening(process, port, root / "log")
        yield server
    finally:
        process.terminate()
        process.wait(10)


def build() -> Path:
    """Return the server's binary; the first build takes about two minutes."""
    home = cache_dir() / "test-servers" / f"versitygw-{VERSION}"
    binary = home / "versitygw"
    home.mkdir(parents=True, exist_ok=True)
    with (home / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not binary.exists():
            toolchain = find_go(GO, cache_dir() / "artifacts" / "tools", Silent())
            compiler = Compiler(toolchain, host_arch(), home, home / "build.log")
            (home / "go.mod").unlink(missing_ok=True)
            compiler.run("mod", "init", "cpkit.local/versitygw")
            compiler.run("get", f"{MODULE}/cmd/versitygw@{VERSION}")
            compiler.run("build", "-trimpath", "-ldflags", "-s -w", "-o", "versitygw.new", f"{MODULE}/cmd/versitygw")
            (home / "versitygw.new").rename(binary)
    return binary

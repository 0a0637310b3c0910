"""Locations of cpkit's own files, atomic writes, and file locks."""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import platformdirs


def ansible_root() -> Path:
    """Return the directory that contains playbooks/ and roles/, in the wheel or in the checkout."""
    package = Path(__file__).resolve().parent
    bundled = package / "_ansible"
    return bundled if bundled.is_dir() else package.parent


def cache_dir() -> Path:
    """Return the directory for verified binaries and lab images. It is safe to delete at any time."""
    return platformdirs.user_cache_path("cpkit")


def state_dir() -> Path:
    """Return the directory for runs, locks, and labs. It contains no cluster secrets."""
    return platformdirs.user_state_path("cpkit")


def replace_file(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file atomically. An existing file keeps its mode, and symlinks to it are preserved."""
    path = path.resolve()
    partial = path.with_name(f".{path.name}.new")
    partial.unlink(missing_ok=True)
    mode = path.stat().st_mode & 0o7777 if path.exists() else mode
    with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
        file.write(text)
    partial.chmod(mode)  # the umask may have cleared some bits
    partial.replace(path)


@contextmanager
def lock_file(path: Path, on_wait: Callable[[], None]) -> Iterator[None]:
    """Hold an exclusive lock on a file. Call `on_wait` if another process holds it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            on_wait()
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def named_inventories() -> tuple[list[str], list[str]]:
    """Return the names of the inventories under ./inventories, and the names of labs."""
    here = sorted(path.parent.name for path in Path("inventories").glob("*/hosts.y*ml"))
    return here, sorted(path.parents[1].name for path in (state_dir() / "labs").glob("*/inventory/hosts.y*ml"))

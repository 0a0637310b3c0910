"""Where cpkit's own files live, and how files are replaced and locked."""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import platformdirs


def ansible_root() -> Path:
    """The folder that holds playbooks/ and roles/: inside the wheel, or the checkout."""
    package = Path(__file__).resolve().parent
    bundled = package / "_ansible"
    return bundled if bundled.is_dir() else package.parent


def cache_dir() -> Path:
    """Verified binaries and lab images; safe to delete at any time."""
    return platformdirs.user_cache_path("cpkit")


def state_dir() -> Path:
    """Run directories, locks and labs; holds no secret of a cluster."""
    return platformdirs.user_state_path("cpkit")


def replace_file(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file whole or not at all; one that exists keeps its mode, and a link to it stays one."""
    path = path.resolve()
    partial = path.with_name(f".{path.name}.new")
    partial.unlink(missing_ok=True)
    mode = path.stat().st_mode & 0o7777 if path.exists() else mode
    with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
        file.write(text)
    partial.chmod(mode)  # the umask may have taken some
    partial.replace(path)


@contextmanager
def lock_file(path: Path, on_wait: Callable[[], None]) -> Iterator[None]:
    """Hold the lock of a file; call `on_wait` if another process holds it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            on_wait()
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def named_inventories() -> tuple[list[str], list[str]]:
    """The inventories that are found by a name alone: those under ./inventories, and those of labs."""
    here = sorted(path.parent.name for path in Path("inventories").glob("*/hosts.y*ml"))
    return here, sorted(path.parents[1].name for path in (state_dir() / "labs").glob("*/inventory/hosts.y*ml"))

"""The module that moves a retired node's files into one dated directory, even if it is interrupted."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.ansible_module import Result, run_module


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    for path in ("etc/kubernetes/pki/ca.key", "var/lib/etcd/member/wal/0.wal", "etc/unit"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(path)
    return tmp_path


@pytest.fixture
def memory() -> Iterator[Path]:
    """A directory on another file system."""
    folder = Path(tempfile.mkdtemp(dir="/dev/shm"))
    yield folder
    shutil.rmtree(folder)


def retire(machine: Path, *paths: str, root: Path | None = None, check: bool = False) -> Result:
    wanted = [str(machine / path) for path in paths]
    return run_module("cpkit_retire", {"paths": wanted, "root": str(root or machine / "aside")}, check=check)


def test_everything_is_moved_to_one_dated_directory_and_nothing_is_deleted(machine: Path) -> None:
    done = retire(machine, "etc/kubernetes", "var/lib/etcd", "etc/absent", "etc/unit")
    assert done.changed
    folder = Path(done.values["folder"])
    assert folder.parent == machine / "aside"
    assert folder.stat().st_mode & 0o777 == 0o700
    moved = folder / machine.relative_to("/")
    for path in ("etc/kubernetes/pki/ca.key", "var/lib/etcd/member/wal/0.wal", "etc/unit"):
        assert (moved / path).read_text() == path
        assert not (machine / path).exists()
    assert [path.name for path in (machine / "aside").iterdir()] == [folder.name]
    again = retire(machine, "etc/kubernetes", "var/lib/etcd", "etc/unit")
    assert (again.changed, again.values["folder"]) == (False, "")


@pytest.mark.usefixtures("narrow_umask")
def test_only_what_was_moved_is_closed_whatever_the_umask_is(machine: Path) -> None:
    done = retire(machine, "etc/unit", root=machine / "lib" / "aside")
    modes = [path.stat().st_mode & 0o777 for path in (machine / "lib", Path(done.values["folder"]))]
    assert modes == [0o755, 0o700]


def test_a_directory_that_somebody_watches_stays_and_is_emptied(machine: Path) -> None:
    watched = machine / "etc/kubernetes"
    before = watched.stat().st_ino
    assert retire(machine, "etc/kubernetes/*").values["paths"] == [str(watched / "pki")]
    assert (watched.stat().st_ino, list(watched.iterdir())) == (before, [])


def test_an_interrupted_call_resumes_with_the_same_directory(machine: Path) -> None:
    folder = machine / "aside" / "20310506T070809Z"
    (folder / "etc").mkdir(parents=True)
    (machine / "aside" / "unfinished").symlink_to(folder)
    done = retire(machine, "etc/unit")
    assert done.values["folder"] == str(folder)
    assert (folder / (machine / "etc/unit").relative_to("/")).read_text() == "etc/unit"
    assert [path.name for path in (machine / "aside").iterdir()] == [folder.name]


def test_data_on_another_file_system_stays_there_and_is_linked(machine: Path, memory: Path) -> None:
    done = retire(machine, "var/lib/etcd", root=memory)
    link = Path(done.values["folder"]) / (machine / "var/lib/etcd").relative_to("/")
    assert link.is_symlink()
    assert (link / "etcd/member/wal/0.wal").read_text() == "var/lib/etcd/member/wal/0.wal"
    assert link.resolve().parent == machine / "var/lib"
    assert not (machine / "var/lib/etcd").exists()


def test_check_mode_moves_nothing(machine: Path) -> None:
    assert retire(machine, "etc/kubernetes", check=True).changed
    assert (machine / "etc/kubernetes/pki/ca.key").exists()
    assert not (machine / "aside").exists()

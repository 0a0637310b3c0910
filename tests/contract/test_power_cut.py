"""A power cut right after a module has finished damages none of its files."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.contract.ansible_module import run_module

PROGRAM = b"a program" * 10_000
ME = Path("/proc/self").owner()
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts file systems")


@contextmanager
def mounted(image: Path) -> Iterator[Path]:
    """Mount an ext4 that writes only what is synced, as a real one does for the first few seconds."""
    mount_point = image.with_suffix(".mounted")
    mount_point.mkdir()
    subprocess.run(["mount", "-o", "loop,commit=900", image, mount_point], check=True)
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", mount_point], check=True)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    image = tmp_path / "disk"
    with image.open("wb") as stream:
        stream.truncate(32 << 20)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    with mounted(image) as mount_point:
        yield mount_point


@contextmanager
def power_cut(disk: Path, *, others_sync: bool) -> Iterator[Path]:
    """Mount a copy of the file system as it would be after a power cut now.

    If others sync their files, as etcd does all the time, names are on the disk already and contents may not be.
    """
    if others_sync:
        with (disk / "wal").open("wb") as stream:
            os.fsync(stream.fileno())
    copy = disk.with_name("after")
    shutil.copyfile(disk.with_suffix(""), copy)
    with mounted(copy) as mount_point:
        yield mount_point


@pytest.mark.parametrize("others_sync", [True, False])
def test_new_binaries_are_complete_and_selected(disk: Path, *, others_sync: bool) -> None:
    sent = disk.with_name("sent")
    sent.write_bytes(PROGRAM)
    sha256 = hashlib.sha256(PROGRAM).hexdigest()
    entry = {"component": "etcd", "version": "3.6.16", "name": "etcd", "sha256": sha256, "size": len(PROGRAM)}
    arguments = {"binaries": [entry | {"cached": sent.name}], "node_cache": str(sent.parent), "root": str(disk)}
    assert run_module("cpkit_binaries", arguments).changed
    with power_cut(disk, others_sync=others_sync) as after:
        assert (after / "etcd/current").readlink() == Path("3.6.16")
        assert (after / "etcd/current/etcd").read_bytes() == PROGRAM
        assert (after / "verified.json").read_bytes() == (disk / "verified.json").read_bytes()


@pytest.mark.parametrize("others_sync", [True, False])
def test_new_and_previous_files_are_complete(disk: Path, *, others_sync: bool) -> None:
    unit = {"path": f"{disk}/etc/unit", "mode": "0600", "owner": ME}
    for text in ("before", "after"):
        link = {"path": f"{disk}/etcd/current", "link": text}
        keep = f"{disk}/kept" if text == "after" else ""
        assert run_module("cpkit_files", {"files": [unit | {"content": text}, link], "keep": keep}).changed
    with power_cut(disk, others_sync=others_sync) as after:
        assert ((after / "etc/unit").read_text(), (after / "etcd/current").readlink()) == ("after", Path("after"))
        kept = after / "kept" / str(disk).lstrip("/")
        assert ((kept / "etc/unit").read_text(), (kept / "etcd/current").readlink()) == ("before", Path("before"))

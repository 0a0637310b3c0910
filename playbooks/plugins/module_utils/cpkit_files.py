"""Write files on a node atomically and durably, and keep the files that they replace."""

from __future__ import annotations

import grp
import json
import os
import pwd
import shutil
import tempfile
from pathlib import Path


class Plan:
    """The difference between the files that a node should have and those that it has."""

    def __init__(self, files: list[dict[str, object]], directories: list[dict[str, object]]) -> None:
        self.directories = [entry for entry in directories if _directory_differs(entry)]
        self.files = [entry for entry in map(_in_place, files) if _file_differs(entry)]

    @property
    def paths(self) -> list[str]:
        return [str(entry["path"]) for entry in (*self.directories, *self.files)]

    def diffs(self) -> list[dict[str, str]]:
        return [_diff(entry) for entry in self.files]

    def apply(self) -> None:
        """Create the directories, stage each file next to its target, and then rename all of them into place."""
        for entry in self.directories:
            path = Path(str(entry["path"]))
            make_directory(path)
            _set_owner(path, entry)
        staged: list[tuple[Path, Path]] = []
        try:
            for entry in self.files:
                if not entry.get("absent"):
                    staged.append((_stage(entry), Path(str(entry["path"]))))  # noqa: PERF401 - a failure must remove those staged so far
            for temporary, path in staged:
                temporary.rename(path)
        except BaseException:
            for temporary, _ in staged:
                temporary.unlink(missing_ok=True)  # it may contain a key
            raise
        for entry in self.files:
            if entry.get("absent"):
                Path(str(entry["path"])).unlink()
        for directory in {Path(str(entry["path"])).parent for entry in self.files}:
            sync(directory)


class Checksums:
    """The checksums of verified binaries, recorded so that a binary is hashed again only after it changes."""

    def __init__(self, root: Path) -> None:
        self.file = root / "verified.json"
        try:
            self.records: dict[str, list[object]] = json.loads(self.file.read_text())
        except (FileNotFoundError, ValueError):
            self.records = {}

    def recorded(self, path: Path) -> str:
        """Return a file's checksum, or an empty string if the file is unknown or has changed."""
        checksum, *identity = self.records.get(str(path), [""])
        return str(checksum) if identity == self._identity(path) else ""

    def record(self, path: Path, checksum: str) -> None:
        self.records[str(path)] = [checksum, *self._identity(path)]

    def save(self) -> None:
        write_file(self.file, json.dumps(self.records))

    @staticmethod
    def _identity(path: Path) -> list[int]:
        status = path.stat()
        return [status.st_ino, status.st_size, status.st_mtime_ns]


def make_directory(path: Path, mode: int = 0o755) -> None:
    """Create a directory and its parents, ignoring root's umask, because services run as their own users."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode=mode, exist_ok=True)
        path.chmod(mode)


def is_mount(path: Path) -> bool:
    """Whether a path is a mount point. Path.is_mount() misses bind mounts from the same file system."""
    places = (line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines())
    return str(path.resolve()) in {place.replace(r"\040", " ") for place in places}


def write_file(path: Path, content: str, mode: str = "0644") -> None:
    """Write a root-owned file atomically."""
    rename_synced(_stage({"path": path, "content": content, "mode": mode}, (os.geteuid(), os.getegid())), path)


def sync(path: Path) -> None:
    """Flush a file, or a directory's entries, to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rename_synced(temporary: Path, path: Path) -> None:
    """Rename a complete file or link, so that a power failure leaves either the old or the new one."""
    if not temporary.is_symlink():
        sync(temporary)
    temporary.rename(path)
    sync(path.parent)


def replace_link(path: Path, target: str) -> None:
    rename_synced(_stage_link(path, target), path)


def keep(paths: list[str], directory: str, *, absent: bool = False) -> None:
    """Copy files into a root-only directory, unless it has a copy already. With `absent`, also record new files."""
    for path in paths:
        source, target = Path(path), Path(directory) / path.lstrip("/")
        mark, new = target.with_name(f"{target.name}{ABSENT}"), not os.path.lexists(source)
        if os.path.lexists(target) or mark.exists() or (new and not absent):
            continue
        make_directory(Path(directory), 0o700)
        make_directory(target.parent)
        if new:
            write_file(mark, "")
        elif source.is_symlink():
            replace_link(target, str(source.readlink()))
            # Record the previous version next to the link that selects the current one.
            replace_link(source.with_name("before"), str(source.readlink()))
        elif source.is_file():
            status = source.stat()
            mode = f"{status.st_mode & 0o7777:o}"
            entry: dict[str, object] = {"path": str(target), "content": source.read_text(), "mode": mode}
            temporary = _stage(entry, (status.st_uid, status.st_gid))
            rename_synced(temporary, target)


def kept(directory: str) -> list[dict[str, object]]:
    """Return the kept files as entries that restore them."""
    root = Path(directory)
    paths = sorted(path for path in root.rglob("*") if path.is_symlink() or path.is_file())
    return [_entry(path, f"/{path.relative_to(root)}") for path in paths if not path.name.startswith(STAGED)]


def remove_kept(directory: str) -> None:
    """Remove the kept files atomically, so that a rollback never restores only some of them."""
    root = Path(directory)
    removed = root.with_name(f".{root.name}.removed")
    shutil.rmtree(removed, ignore_errors=True)
    root.rename(removed)
    sync(root.parent)
    shutil.rmtree(removed)


STAGED = ".cpkit-"  # name prefix of incomplete files
ABSENT = ".cpkit-absent"  # name suffix of markers for files that did not exist


def _in_place(entry: dict[str, object]) -> dict[str, object]:
    """Complete an entry without a mode, which replaces only the content: follow links, and keep the owner and mode."""
    if "content" not in entry or entry["mode"]:
        return entry
    path = Path(str(entry["path"])).resolve()
    return {**_entry(path, str(path)), "content": entry["content"]}


def _entry(path: Path, original: str) -> dict[str, object]:
    if original.endswith(ABSENT):
        return {"path": original.removesuffix(ABSENT), "absent": True}
    if path.is_symlink():
        return {"path": original, "link": str(path.readlink())}
    status = path.stat()
    return {
        "path": original,
        "content": path.read_text(),
        "mode": f"{status.st_mode & 0o7777:o}",
        "owner": pwd.getpwuid(status.st_uid).pw_name,
        "group": grp.getgrgid(status.st_gid).gr_name,
        "secret": True,
    }


def _stage(entry: dict[str, object], owner: tuple[int, int] | None = None) -> Path:
    path = Path(str(entry["path"]))
    make_directory(path.parent)
    if "link" in entry:
        return _stage_link(path, str(entry["link"]))
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f"{STAGED}{path.name}.")  # 0600 and O_EXCL
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            stream.write(str(entry["content"]).encode())
            _set_owner(temporary, entry, owner)
            stream.flush()
            os.fsync(stream.fileno())
    except BaseException:
        temporary.unlink()
        raise
    return temporary


def _stage_link(path: Path, target: str) -> Path:
    temporary = path.with_name(f"{STAGED}{path.name}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    return temporary


def _set_owner(path: Path, entry: dict[str, object], owner: tuple[int, int] | None = None) -> None:
    os.chown(path, *(owner or _owner(entry)))
    path.chmod(int(str(entry["mode"]), 8))


def _owner(entry: dict[str, object]) -> tuple[int, int]:
    user = pwd.getpwnam(str(entry.get("owner") or "root"))
    group = entry.get("group")
    return user.pw_uid, grp.getgrnam(str(group)).gr_gid if group else user.pw_gid


def _directory_differs(entry: dict[str, object]) -> bool:
    path = Path(str(entry["path"]))
    return not path.is_dir() or _owner_differs(path, entry)


def _file_differs(entry: dict[str, object]) -> bool:
    path = Path(str(entry["path"]))
    if entry.get("absent"):
        return os.path.lexists(path)
    if "link" in entry:
        return _link_target(path) != str(entry["link"])
    if path.is_symlink() or not path.is_file():
        return True
    return path.read_bytes() != str(entry["content"]).encode() or _owner_differs(path, entry)


def _link_target(path: Path) -> str:
    return str(path.readlink()) if path.is_symlink() else ""


def _owner_differs(path: Path, entry: dict[str, object]) -> bool:
    status = path.stat()
    try:
        wanted = _owner(entry)
    except KeyError:
        return True  # in check mode, the earlier task has not created the user
    return (status.st_uid, status.st_gid) != wanted or status.st_mode & 0o7777 != int(str(entry["mode"]), 8)


def _diff(entry: dict[str, object]) -> dict[str, str]:
    path = Path(str(entry["path"]))
    header = {"before_header": str(path), "after_header": str(path)}
    if "link" in entry:
        return header | {"before": f"{_link_target(path)}\n".lstrip(), "after": f"{entry['link']}\n"}
    if entry.get("secret"):
        return header | {"before": "(secret)\n" if path.exists() else "", "after": "(secret, changed)\n"}
    before = path.read_text(errors="replace") if path.is_file() else ""
    return header | {"before": before, "after": str(entry.get("content", ""))}

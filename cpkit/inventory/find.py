"""Find the hosts file that the user means by a path or a name."""

import re
import shlex
from pathlib import Path

from cpkit.errors import UsageError
from cpkit.paths import named_inventories, state_dir

HOSTS_FILES = ("hosts.yml", "hosts.yaml")


def find_hosts_file(named: str | Path) -> Path:
    """Return the absolute path of a hosts file, given itself, its directory, or the name of an inventory or lab."""
    text, labs, ours = str(named), state_dir() / "labs", Path("inventories")
    here, up = named_inventories()
    known = [f"Under ./inventories: {', '.join(here)}."] if here else []
    known += [f"Labs: {', '.join(up)}."] if up else []
    hint = " ".join([*known, "Write a new one: cpkit init NAME --help"])
    if not text.strip():
        raise UsageError("no inventory is named", hint=hint)
    try:
        path = Path(text).expanduser()
        if path.is_file():
            if hint := _conversion(path):
                raise UsageError(f"cpkit cannot read {path}", hint=hint)
            return path.absolute()
        places = [path] if "/" in text or text in {".", "..", "~"} else [path, labs / path / "inventory", ours / path]
        for file in (place / name for place in places for name in HOSTS_FILES):
            if file.is_file():
                return file.absolute()
        there = next((place for place in places if place.is_dir()), None)
        hint = (there and _other_file(there)) or hint
    except (OSError, RuntimeError, ValueError) as error:
        raise UsageError(f"the inventory {text!r} cannot be read: {error}") from error
    if not there:
        raise UsageError(f"there is no inventory {text!r}", hint=hint)
    raise UsageError(f"{there} holds no hosts.yml", hint=hint)


def _other_file(folder: Path) -> str:
    """What to do with an inventory that has another name or format; empty if a folder has none."""
    for file in sorted(folder.iterdir()):
        if file.is_file() and (file.stem in {"hosts", "inventory"} or file.suffix == ".ini"):
            return _conversion(file) or f"Name the file: -i {shlex.quote(str(file))}"
    return ""


def _conversion(file: Path) -> str:
    """How to save an inventory as YAML that is a program or in Ansible's INI format; empty for any other file."""
    beginning = file.read_bytes()[:65536]
    program = beginning.startswith((b"#!", b"\x7fELF"))
    if not program and file.suffix != ".ini" and not re.search(rb"^\[[\w.:-]+\]\s*$", beginning, re.MULTILINE):
        return ""
    # Without --export, variables of group_vars are written to each host, and later changes there mean nothing.
    words = ["-i", str(file), "--list", "--yaml", "--export", "--output", str(file.with_name(HOSTS_FILES[0]))]
    what = "runs no dynamic inventory. Save what it finds" if program else f"reads YAML. Convert {file.name}"
    return f"cpkit {what}: {shlex.join(['ansible-inventory', *words])}"

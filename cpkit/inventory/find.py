"""Find the hosts file that the user means by a path or a name."""

import re
import shlex
from pathlib import Path

from cpkit.errors import UsageError
from cpkit.paths import named_inventories, state_dir

HOSTS_FILES = ("hosts.yml", "hosts.yaml")


def find_hosts_file(named: str | Path) -> Path:
    """Return the absolute path of a hosts file, given its path, its directory, or an inventory or lab name."""
    text = str(named)
    local_names, lab_names = named_inventories()
    known = [f"Under ./inventories: {', '.join(local_names)}."] if local_names else []
    known += [f"Labs: {', '.join(lab_names)}."] if lab_names else []
    hint = " ".join([*known, "To create an inventory, see: cpkit init NAME --help"])
    if not text.strip():
        raise UsageError("the inventory name is empty", hint=hint)
    try:
        path = Path(text).expanduser()
        if path.is_file():
            if hint := _conversion(path):
                raise UsageError(f"cpkit cannot read {path}", hint=hint)
            return path.absolute()
        is_path = "/" in text or text in {".", "..", "~"}
        places = [path] if is_path else [path, state_dir() / "labs" / path / "inventory", "inventories" / path]
        for file in (place / name for place in places for name in HOSTS_FILES):
            if file.is_file():
                return file.absolute()
        directory = next((place for place in places if place.is_dir()), None)
        hint = (directory and _other_file(directory)) or hint
    except (OSError, RuntimeError, ValueError) as error:
        raise UsageError(f"cannot read the inventory {text!r}: {error}") from error
    if not directory:
        raise UsageError(f"cannot find the inventory {text!r}", hint=hint)
    raise UsageError(f"{directory} contains no hosts.yml", hint=hint)


def _other_file(directory: Path) -> str:
    """Return a hint if a directory has an inventory with another name or format."""
    for file in sorted(directory.iterdir()):
        if file.is_file() and (file.stem in {"hosts", "inventory"} or file.suffix == ".ini"):
            return _conversion(file) or f"Pass the file itself: -i {shlex.quote(str(file))}"
    return ""


def _conversion(file: Path) -> str:
    """Return a hint for converting an INI or dynamic inventory to YAML; empty for any other file."""
    beginning = file.read_bytes()[:65536]
    program = beginning.startswith((b"#!", b"\x7fELF"))
    if not program and file.suffix != ".ini" and not re.search(rb"^\[[\w.:-]+\]\s*$", beginning, re.MULTILINE):
        return ""
    # Without --export, group_vars are copied to each host, and later changes to them have no effect.
    words = ["-i", str(file), "--list", "--yaml", "--export", "--output", str(file.with_name(HOSTS_FILES[0]))]
    advice = "does not run dynamic inventories. Save its output" if program else f"reads only YAML. Convert {file.name}"
    return f"cpkit {advice}: {shlex.join(['ansible-inventory', *words])}"

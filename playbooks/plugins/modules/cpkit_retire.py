"""Ansible module: stop units, and move their files aside."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_retire
short_description: Stop and disable units, and move files into a dated directory
description:
  - Nothing is deleted. Files on another file system stay on it, and the dated directory links to them.
  - After an interruption, the next call continues in the same directory.
options:
  units:
    description: Units to stop and disable first, in this order.
    type: list
    elements: str
    default: []
  paths:
    description: Files and directories to move. Use a pattern such as C(/etc/cni/net.d/*) to keep a watched directory.
    type: list
    elements: str
    default: []
  root:
    description: The parent of the dated directories.
    type: str
    default: /var/lib/cpkit/aside
author: cpkit
"""

RETURN = r"""
folder:
  description: The dated directory, or empty if there was nothing to move.
  type: str
  returned: always
paths:
  description: The paths that were moved.
  type: list
  returned: always
"""

import errno
import os
import time
from glob import glob
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import is_mount, make_directory, sync
from ansible.module_utils.cpkit_units import UnitFailed, properties, systemctl

UNFINISHED = "unfinished"


class Aside:
    """The directory that files are moved into. A link marks it as unfinished, so that the next call can resume."""

    def __init__(self, root: Path) -> None:
        self.mark = root / UNFINISHED
        begun = self.mark.readlink() if self.mark.is_symlink() else Path()
        self.begun = self.mark.is_symlink()
        self.directory = begun if self.begun else root / time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())

    def begin(self) -> None:
        """Create the directory, and mark it as unfinished."""
        make_directory(self.directory, 0o700)
        if not self.begun:
            self.mark.symlink_to(self.directory)
        sync(self.mark.parent)

    def take(self, path: Path) -> None:
        """Move a file or directory aside. For a mount point, move only its contents."""
        if is_mount(path):
            self.beside(path, path / f".aside-{self.directory.name}", [*filter(_content, path.iterdir())])
            return
        target = self.directory / path.relative_to("/")
        make_directory(target.parent, 0o700)
        try:
            path.rename(target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            self.beside(path, path.with_name(f".{path.name}.aside-{self.directory.name}"), [path])
        sync(path.parent)

    def beside(self, path: Path, place: Path, paths: list[Path]) -> None:
        """Move files within their own file system, and link to them from the dated directory."""
        link = self.directory / path.relative_to("/")
        make_directory(link.parent, 0o700)
        if not link.is_symlink():
            link.symlink_to(place)
        make_directory(place, 0o700)
        for source in paths:
            source.rename(place / source.name)
        sync(place)

    def end(self) -> None:
        self.mark.unlink()
        sync(self.mark.parent)


def _content(path: Path) -> bool:
    return path.name != "lost+found" and not path.name.startswith(".aside-")


def exists(path: Path) -> bool:
    if not path.is_symlink() and is_mount(path):
        return any(map(_content, path.iterdir()))
    return os.path.lexists(path)


def loaded(unit: str) -> bool:
    """Whether a unit is running or enabled."""
    state = properties(unit)
    return state.get("ActiveState") not in {"inactive", "failed"} or state.get("UnitFileState") == "enabled"


def stop(unit: str) -> None:
    systemctl("disable", "--quiet", unit, check=False)
    systemctl("stop", unit)
    systemctl("reset-failed", unit, check=False)


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "units": {"type": "list", "elements": "str", "default": []},
            "paths": {"type": "list", "elements": "str", "default": []},
            "root": {"type": "str", "default": "/var/lib/cpkit/aside"},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    units = [unit for unit in wanted["units"] if loaded(unit)]
    # Unlike Path.glob, glob also finds broken links.
    matches = [path for pattern in wanted["paths"] for path in sorted(glob(pattern))]  # noqa: PTH207
    paths = [path for path in matches if exists(Path(path))]
    aside = Aside(Path(wanted["root"]))
    directory = str(aside.directory) if paths or aside.begun else ""
    result = {"changed": bool(units or paths or aside.begun), "folder": directory, "paths": paths}
    if module.check_mode:
        module.exit_json(**result)
    try:
        for unit in units:
            stop(unit)
        if directory:
            aside.begin()
            for path in paths:
                aside.take(Path(path))
            aside.end()
        if any("/systemd/" in path for path in paths):
            systemctl("daemon-reload")
    except (UnitFailed, OSError) as error:
        module.fail_json(msg=str(error), **{**result, "changed": True})
    module.exit_json(**result)


if __name__ == "__main__":
    main()

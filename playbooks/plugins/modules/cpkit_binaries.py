"""Ansible module: install verified binaries, and select their versions."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_binaries
short_description: Install verified binaries under /opt/cpkit, and select versions of them
description:
  - A binary is taken from a folder on the node, or from where the action plugin has sent it.
  - Its checksum is verified on the node.
  - A version is selected by one rename of a symbolic link; other versions stay where they are.
  - The action plugin of the same name reads the controller's cache and sends what the node lacks. It takes the versions
    C(kubernetes) and C(etcd), whether the node gets C(runtime) and C(metrics), the names of more C(images), and the
    names of binaries in C(only), all if not given.
options:
  binaries:
    description: Entries with C(component), C(version), C(name), C(sha256), C(size) and C(cached), its path in a cache.
    type: list
    elements: dict
    required: true
  arch:
    description: The architecture that the binaries are for, as Go names it. A node of another one is refused.
    type: str
    default: ""
  node_cache:
    description: A folder on the node that may hold the controller's cache.
    type: str
    default: /var/cache/cpkit/artifacts
  staged:
    description: Checksum to path of what the controller has sent.
    type: dict
    default: {}
  select:
    description: The components whose version is selected at once, all if not given. C(cpkit_files) selects the others.
    type: list
    elements: str
  root:
    description: Where binaries live.
    type: str
    default: /opt/cpkit
author: cpkit
"""

RETURN = r"""
missing:
  description: Checksums that neither the node nor the controller's delivery holds.
  type: list
  returned: always
"""

import hashlib
import json
import os
import platform
import shutil
import tempfile
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import make_folder, rename_synced, replace_link, write_file


class Binaries:
    """The binaries of a node, with a record of those that were verified and have not changed since."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.record = root / "verified.json"
        try:
            self.verified: dict[str, list[object]] = json.loads(self.record.read_text())
        except (FileNotFoundError, ValueError):
            self.verified = {}

    def path(self, entry: dict[str, object]) -> Path:
        return self.root / str(entry["component"]) / str(entry["version"]) / str(entry["name"])

    def has(self, entry: dict[str, object]) -> bool:
        path, sha256 = self.path(entry), str(entry["sha256"])
        if not path.is_file():
            return False
        if self.verified.get(str(path)) != [sha256, *identity(path)]:
            if digest(path) != sha256:
                return False
            self.verified[str(path)] = [sha256, *identity(path)]
        return True

    def closed(self, entry: dict[str, object]) -> set[Path]:
        """The folders above a binary that do not let its user in, as an earlier version made them by root's umask."""
        version = self.path(entry).parent
        folders = {self.root, version.parent, version}
        return {folder for folder in folders if folder.is_dir() and folder.stat().st_mode & 0o755 != 0o755}

    def install(self, entry: dict[str, object], source: Path, installed: dict[str, Path]) -> None:
        """Copy a binary and verify the copy; the same content twice is one file with two names."""
        target, sha256 = self.path(entry), str(entry["sha256"])
        make_folder(target.parent)
        temporary = Path(tempfile.mkdtemp(dir=target.parent)) / target.name
        try:
            if sha256 in installed:
                os.link(installed[sha256], temporary)
            else:
                shutil.copyfile(source, temporary)
                if digest(temporary) != sha256:
                    raise ValueError(f"{source} is damaged: its sha256 is not {sha256}")
                temporary.chmod(0o755)
            rename_synced(temporary, target)
        finally:
            shutil.rmtree(temporary.parent)
        installed[sha256] = target
        self.verified[str(target)] = [sha256, *identity(target)]

    def save(self) -> None:
        write_file(self.record, json.dumps(self.verified))


ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def identity(path: Path) -> list[int]:
    """What changes when a file's content does."""
    status = path.stat()
    return [status.st_ino, status.st_size, status.st_mtime_ns]


def digest(path: Path) -> str:
    state = hashlib.sha256()
    with path.open("rb") as stream:
        while block := stream.read(1 << 20):
            state.update(block)
    return state.hexdigest()


def find_source(entry: dict[str, object], wanted: dict[str, dict[str, str]]) -> Path | None:
    """What the action plugin sent, or the node's own copy of the controller's cache."""
    paths = [Path(str(wanted["node_cache"])) / str(entry["cached"])]
    if sent := wanted["staged"].get(str(entry["sha256"])):
        paths.insert(0, Path(sent))
    return next((path for path in paths if path.is_file() and path.stat().st_size == entry["size"]), None)


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "binaries": {"type": "list", "elements": "dict", "required": True},
            "arch": {"type": "str", "default": ""},
            "node_cache": {"type": "str", "default": "/var/cache/cpkit/artifacts"},
            "staged": {"type": "dict", "default": {}},
            "select": {"type": "list", "elements": "str"},
            "root": {"type": "str", "default": "/opt/cpkit"},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    arch = ARCHITECTURES.get(platform.machine(), platform.machine())
    if wanted["arch"] not in {"", arch}:
        module.fail_json(msg=f"cpkit has binaries for {wanted['arch']}, and this machine is {arch}")
    node = Binaries(Path(wanted["root"]))
    versions = {entry["component"]: str(entry["version"]) for entry in wanted["binaries"]}
    chosen = versions if wanted["select"] is None else wanted["select"]
    links = {node.root / name / "current": versions[name] for name in chosen}
    select = {link: to for link, to in links.items() if not (link.is_symlink() and str(link.readlink()) == to)}
    lacking = [entry for entry in wanted["binaries"] if not node.has(entry)]
    closed = sorted({folder for entry in wanted["binaries"] for folder in node.closed(entry)})
    paths = [*map(str, closed), *map(str, map(node.path, lacking)), *map(str, select)]
    if not module.check_mode:
        sources = {str(entry["sha256"]): find_source(entry, wanted) for entry in lacking}
        missing = sorted(sha256 for sha256, path in sources.items() if path is None)
        if missing:
            module.exit_json(changed=False, missing=missing)
        installed: dict[str, Path] = {}
        try:
            for folder in closed:
                folder.chmod(0o755)
            for entry in lacking:
                node.install(entry, sources[str(entry["sha256"])], installed)
            for link, version in select.items():
                replace_link(link, version)
            node.save()
        except (OSError, ValueError) as error:
            module.fail_json(msg=str(error))
    module.exit_json(changed=bool(paths), paths=paths, missing=[])


if __name__ == "__main__":
    main()

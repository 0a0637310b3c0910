"""Ansible module: install verified binaries, and select their versions."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_binaries
short_description: Install verified binaries under /opt/cpkit, and select their versions
description:
  - Binaries come from a cache on the node, or from the staging directory C(.incoming) under O(root).
  - Their checksums are verified on the node.
  - A version is selected by atomically replacing a symbolic link. Other versions stay installed.
  - The action plugin sends the missing binaries from the controller's cache. Its arguments are the C(kubernetes) and
    C(etcd) versions, whether the node needs the C(runtime) and C(metrics), the C(network) products, additional
    C(images), and C(only), which limits the binaries by name.
options:
  binaries:
    description: Entries with C(component), C(version), C(name), C(sha256), C(size), and C(cached) (the cache path).
    type: list
    elements: dict
    required: true
  arch:
    description: The binaries' architecture, as a GOARCH value. A node with a different architecture is refused.
    type: str
    default: ""
  node_cache:
    description: A directory on the node that may contain a copy of the controller's cache.
    type: str
    default: /var/cache/cpkit/artifacts
  select:
    description: The components whose versions to select now, by default all. C(cpkit_files) selects the others.
    type: list
    elements: str
  root:
    description: The installation directory.
    type: str
    default: /opt/cpkit
author: cpkit
"""

RETURN = r"""
missing:
  description: The path to write each missing binary to before the next call, by checksum.
  type: dict
  returned: always
"""

import hashlib
import os
import platform
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import Checksums, make_directory, rename_synced, replace_link


class Binaries:
    """The binaries on a node."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.staging = root / ".incoming"  # on the destination's file system; home directories are often small
        self.checksums = Checksums(root)

    def path(self, entry: dict[str, object]) -> Path:
        return self.root / str(entry["component"]) / str(entry["version"]) / str(entry["name"])

    def has(self, entry: dict[str, object]) -> bool:
        path, sha256 = self.path(entry), str(entry["sha256"])
        if not path.is_file():
            return False
        if self.checksums.recorded(path) != sha256:
            if digest(path) != sha256:
                return False
            self.checksums.record(path, sha256)
        return True

    def closed(self, entry: dict[str, object]) -> set[Path]:
        """Return a binary's parent directories that other users cannot enter. Earlier releases applied root's umask."""
        version = self.path(entry).parent
        directories = {self.root, version.parent, version}
        return {path for path in directories if path.is_dir() and path.stat().st_mode & 0o755 != 0o755}

    def staged(self, entry: dict[str, object]) -> Path:
        return self.staging / str(entry["sha256"])

    def stage(self, lacking: list[dict[str, object]], cache: Path) -> dict[str, str]:
        """Stage binaries from the node's own cache, and return where the controller must write the others."""
        pending = {self.staged(entry): entry for entry in lacking if not has_size(self.staged(entry), entry)}
        if not pending:
            return {}
        make_directory(self.staging, 0o700)
        complete = {*map(self.staged, lacking)} - {*pending}
        for path in {*self.staging.iterdir()} - complete:  # left by an interrupted transfer
            path.unlink()
        needed, free = sum(int(str(entry["size"])) for entry in pending.values()), shutil.disk_usage(self.root).free
        if needed > free:
            raise ValueError(
                f"not enough disk space in {self.root}: the binaries need {needed / 1e6:.0f} MB, and "
                f"{free / 1e6:.0f} MB is free. Free up space, for example by deleting versions that are no longer used"
            )
        missing = {}
        for path, entry in pending.items():
            if has_size(cache / str(entry["cached"]), entry):
                shutil.copyfile(cache / str(entry["cached"]), path)
            else:
                missing[str(entry["sha256"])] = str(path)
        return missing

    def install(self, lacking: list[dict[str, object]]) -> None:
        """Verify the staged binaries and link them into place. Binaries with the same content share one file."""
        for path, entry in {self.staged(entry): entry for entry in lacking}.items():
            if digest(path) != entry["sha256"]:
                shutil.rmtree(self.staging)  # a power failure may have damaged the others too
                raise ValueError(f"the copy of {entry['name']} is corrupt: its sha256 is not {entry['sha256']}")
            path.chmod(0o755)
        for entry in lacking:
            target, link = self.path(entry), self.staging / "link"
            make_directory(target.parent)
            link.unlink(missing_ok=True)
            os.link(self.staged(entry), link)
            rename_synced(link, target)
            self.checksums.record(target, str(entry["sha256"]))
        shutil.rmtree(self.staging, ignore_errors=True)


ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def digest(path: Path) -> str:
    state = hashlib.sha256()
    with path.open("rb") as stream:
        while block := stream.read(1 << 20):
            state.update(block)
    return state.hexdigest()


def has_size(path: Path, entry: dict[str, object]) -> bool:
    return path.is_file() and path.stat().st_size == entry["size"]


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "binaries": {"type": "list", "elements": "dict", "required": True},
            "arch": {"type": "str", "default": ""},
            "node_cache": {"type": "str", "default": "/var/cache/cpkit/artifacts"},
            "select": {"type": "list", "elements": "str"},
            "root": {"type": "str", "default": "/opt/cpkit"},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    arch = ARCHITECTURES.get(platform.machine(), platform.machine())
    if wanted["arch"] not in {"", arch}:
        module.fail_json(msg=f"cpkit has binaries for {wanted['arch']}, but this host is {arch}")
    node = Binaries(Path(wanted["root"]))
    versions = {entry["component"]: str(entry["version"]) for entry in wanted["binaries"]}
    chosen = versions if wanted["select"] is None else wanted["select"]
    links = {node.root / name / "current": versions[name] for name in chosen if name in versions}
    select = {link: to for link, to in links.items() if not (link.is_symlink() and str(link.readlink()) == to)}
    lacking = [entry for entry in wanted["binaries"] if not node.has(entry)]
    closed = sorted({directory for entry in wanted["binaries"] for directory in node.closed(entry)})
    paths = [*map(str, closed), *map(str, map(node.path, lacking)), *map(str, select)]
    if not module.check_mode:
        try:
            if missing := node.stage(lacking, Path(wanted["node_cache"])):
                module.exit_json(changed=False, missing=missing)
            for directory in closed:
                directory.chmod(0o755)
            node.install(lacking)
            for link, version in select.items():
                replace_link(link, version)
            node.checksums.save()
        except (OSError, ValueError) as error:
            module.fail_json(msg=str(error))
    module.exit_json(changed=bool(paths), paths=paths, missing={})


if __name__ == "__main__":
    main()

"""Read what a restore needs to know before it starts."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from cpkit.layout.paths import OPT, STATE
from cpkit.snapshot.agent.pki import HOST_PATHS, MOVED, etcd_files, locate
from cpkit.snapshot.agent.services import StaticPods, control_plane_pids, version_in
from cpkit.snapshot.agent.system import Facts, cluster_marker, disk, first_match, read_text, run, sha256


def read_restore(
    data_dir: str, paths: Sequence[str], static_pods: bool = False, host_paths: Mapping[str, str] | None = None
) -> Facts:
    """Read the restore marker, the state of etcd's data, and the digests of the files at `paths`."""
    directory = Path(data_dir).resolve()
    size = 0
    for path in directory.glob("member/**/*"):
        with suppress(FileNotFoundError):  # etcd has just deleted a WAL segment
            size += 0 if path.is_dir() else path.lstat().st_size
    if static_pods:
        HOST_PATHS.update(host_paths or {})
        MOVED.update(etcd_files(""))
        node = StaticPods("control_plane", "")
        etcd, kubernetes = (node.component(name, 0)["selected"] for name in ("etcd", "kube-apiserver"))
    else:
        etcd = first_match(r"(\d+\.\d+\.\d+)", run(f"{OPT}/etcd/current/etcdutl", "version"))
        # The API server is upgraded first, and the scheduler is installed last.
        installed = version_in(os.path.realpath(f"{OPT}/kube-scheduler/current"))
        kubernetes = installed and version_in(os.path.realpath(f"{OPT}/kube-apiserver/current"))
    return {
        "marker": json.loads(read_text(f"{STATE}/restore.json") or "null"),
        "cluster": cluster_marker()["name"],
        "digests": {path: sha256(locate(path).read_bytes()) if locate(path).exists() else "" for path in paths},
        "other_database": other_database(directory),
        "member": (directory / "member").is_dir(),
        "data_size": size,
        "data_disk": disk(str(directory if directory.is_mount() else directory.parent)),
        "snapshot_disk": disk(STATE),
        "etcdutl": etcd,
        "kubernetes": kubernetes,
    }


def other_database(data_dir: Path) -> str:
    """Return the database that the running etcd has open, if it is not the one in this directory."""
    expected = data_dir / "member/snap/db"
    for descriptor in Path(f"/proc/{control_plane_pids().get('etcd', 0)}/fd").glob("*"):
        with suppress(OSError):  # it may have been closed
            path = str(descriptor.readlink())
            if path.endswith("/member/snap/db") and not (expected.exists() and descriptor.samefile(expected)):
                return path
    return ""

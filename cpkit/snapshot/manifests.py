"""Read a node's static Pod manifests, and translate the paths in them to paths on the host."""

import json
import posixpath
import re
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import PurePosixPath
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from cpkit.errors import CpkitError
from cpkit.layout.model import COMPONENTS
from cpkit.layout.paths import HELD_MANIFESTS, MANIFESTS
from cpkit.ssh import LARGEST_FILES, Connection

LARGEST_MANIFEST = 1 << 20  # bytes that are read of each file
# Like the kubelet, the glob skips dot files and follows symlinks.
_READ_DIRECTORIES = f"""\
for directory; do for file in "$directory"/*; do
  if [ -f "$file" ]; then printf '%s\\0' "$file"; head -c {LARGEST_MANIFEST} "$file" | base64; printf '\\0'; fi
done; done"""
_FLAG = re.compile(r"\0--?([a-z0-9-]+)(?:=|\0(?!-))([^\0]*)")  # the value may be the next word
_MALFORMED = (AttributeError, LookupError, TypeError)  # what reading a document of another shape raises


@lru_cache(maxsize=64)  # every snapshot parses the same manifests
def parse_document(text: str) -> dict[str, Any]:
    """Parse the first YAML or JSON document, as Kubernetes does; empty if it is not a mapping."""
    document = None
    try:
        document = json.loads(text)  # JSON may be indented with tabs, which YAML forbids
    except (ValueError, RecursionError):
        yaml = YAML(typ="safe", pure=True)
        yaml.allow_duplicate_keys = True
        with suppress(YAMLError, ValueError, TypeError, RecursionError):
            document = next(yaml.load_all(text), None)
    return document if isinstance(document, dict) else {}


@dataclass(frozen=True)
class Container:
    """The container of a control-plane component."""

    flags: tuple[tuple[str, str], ...] = ()  # those with a value, in order
    environment: Mapping[str, str] = field(default_factory=dict)
    mounts: Mapping[str, str] = field(default_factory=dict)  # mount path -> host path, "" for other kinds of volume

    def flag(self, name: str) -> str:
        """A flag's last value, which is the one that takes effect."""
        return dict(self.flags).get(name, "")

    def host_path(self, path: str) -> str:
        """Where a path in the container is on the host; "" if no hostPath volume holds it."""
        inside = PurePosixPath(_normalize(path))
        mount = max((mount for mount in self.mounts if inside.is_relative_to(mount)), key=len, default="")
        return str(self.mounts[mount] / inside.relative_to(mount)) if self.mounts.get(mount) else ""


def _normalize(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/"))


def parse_container(manifest: str, component: str) -> Container:
    """Find a component's container in a manifest; it has no flags or mounts if the manifest is malformed."""
    with suppress(*_MALFORMED):
        spec = parse_document(manifest)["spec"]
        container = ([entry for entry in spec["containers"] if entry["name"] == component] or spec["containers"])[0]
        environment = {entry["name"]: str(entry["value"]) for entry in container.get("env") or () if "value" in entry}

        def expand(text: object) -> str:
            return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), str(text))

        volumes = {entry["name"]: (entry.get("hostPath") or {}).get("path") for entry in spec.get("volumes") or ()}
        mounts = {}
        for mount in container.get("volumeMounts") or ():
            source, below = volumes.get(mount["name"]), mount.get("subPath") or expand(mount.get("subPathExpr") or "")
            known = source and "$(" not in below
            mounts[_normalize(mount["mountPath"])] = _normalize(f"{source}/{below}") if known else ""
        words = map(expand, [*(container.get("command") or ()), *(container.get("args") or ())])
        return Container(tuple(_FLAG.findall("\0" + "\0".join(words))), environment, mounts)
    return Container()


@dataclass(frozen=True)
class EtcdStorage:
    """Where etcd keeps its data on the host, or why that is unknown."""

    data_dir: str = ""
    wal_dir: str = ""  # empty unless the write-ahead log is outside the data directory
    problem: str = ""


def etcd_storage(manifest: str) -> EtcdStorage:
    """Resolve etcd's directories through the volumes of its manifest."""
    etcd = parse_container(manifest, "etcd")

    def setting(name: str) -> str:
        return etcd.flag(name) or etcd.environment.get(f"ETCD_{name.upper().replace('-', '_')}", "")

    if setting("config-file"):
        return EtcdStorage(problem="etcd takes its settings from --config-file")
    if not (inside := setting("data-dir")):
        return EtcdStorage(problem="etcd's manifest sets no --data-dir")
    data_dir = etcd.host_path(inside)
    if not data_dir or "$(" in data_dir:
        return EtcdStorage(problem=f"no hostPath volume holds --data-dir={inside}")
    if etcd.host_path(f"{inside}/member/snap") != f"{data_dir}/member/snap":
        return EtcdStorage(problem=f"another volume is mounted inside --data-dir={inside}")
    wal = setting("wal-dir") or f"{inside}/member/wal"
    if not (wal_dir := etcd.host_path(wal)):
        return EtcdStorage(problem=f"no hostPath volume holds the write-ahead log in {wal}")
    return EtcdStorage(data_dir, "" if wal_dir == f"{data_dir}/member/wal" else wal_dir)


@dataclass(frozen=True)
class Manifests:
    """The files in a node's manifests directory, and those that a restore holds."""

    files: Mapping[str, str] = field(default_factory=dict, repr=False)  # path -> text, which may contain passwords

    def text(self, component: str) -> str:
        """A component's manifest; "" if there is none."""
        return self.files.get(f"{MANIFESTS}/{component}.yaml") or self.files.get(
            f"{HELD_MANIFESTS}/{component}.yaml", ""
        )

    @cached_property
    def etcd(self) -> EtcdStorage:
        return etcd_storage(self.text("etcd")) if self.text("etcd") else EtcdStorage()

    @property
    def duplicates(self) -> dict[str, str]:
        """Files other than kubeadm's that the kubelet would start a component from: path -> component."""
        return {
            path: component
            for path, text in self.files.items()
            for component in self._components_in(text)
            if posixpath.dirname(path) == MANIFESTS and path != f"{MANIFESTS}/{component}.yaml"
        }

    def _components_in(self, text: str) -> Iterator[str]:
        document = parse_document(text)
        if document.get("kind") != "Pod":
            return
        for component in COMPONENTS:
            usual = (component, "kube-system")
            if _identity(document) in (usual, _identity(parse_document(self.text(component))) or usual):
                yield component
        if self.etcd.data_dir and etcd_storage(text).data_dir == self.etcd.data_dir:
            yield "etcd"  # a renamed copy would open the same data

    @property
    def host_paths(self) -> dict[str, str]:
        """Files named by flags that have a different path on the host: path in the container -> path on the host."""
        containers = [parse_container(self.text(component), component) for component in COMPONENTS]
        return {
            path: on_host
            for container in containers
            for _, path in container.flags
            if path.startswith("/") and (on_host := container.host_path(path)) not in ("", path)
        }


def _identity(pod: Mapping[str, Any]) -> tuple[object, object] | None:
    with suppress(*_MALFORMED):
        return pod["metadata"]["name"], pod["metadata"].get("namespace") or "default"
    return None


def read_manifests(connection: Connection, *, timeout: float) -> Manifests:
    """Read every file that the kubelet treats as a manifest, whatever its extension."""
    argv = ["sh", "-c", _READ_DIRECTORIES, "sh", MANIFESTS, HELD_MANIFESTS]
    done = connection.run(argv, sudo=True, timeout=timeout, limit=LARGEST_FILES)
    words = done.stdout.decode(errors="replace").split("\0")
    try:
        texts = [b64decode(word).decode(errors="replace") for word in words[1::2]]
    except ValueError as error:
        raise CpkitError(f"cannot read {MANIFESTS}: unexpected output", node=connection.node.name) from error
    if done.rc:
        raise CpkitError(f"cannot read {MANIFESTS}: {done.last_error}", node=connection.node.name)
    return Manifests(dict(zip(words[::2], texts, strict=False)))

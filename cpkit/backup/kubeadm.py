"""What a backup holds of a control-plane node that kubeadm has made, also for kubespray."""

import re
from pathlib import PurePosixPath
from typing import Any

from ruamel.yaml import YAML

from cpkit.errors import CpkitError
from cpkit.pki.authorities import ENCRYPTION, ETCD_CA
from cpkit.snapshot.agent import ETCD_SETTINGS
from cpkit.snapshot.etcd import API_SERVER, PKI, moved_files
from cpkit.ssh import Connection, read_files

# All settings but what kubeadm keeps of earlier upgrades, and large files, such as backups that somebody put there.
FIND = ("find", "-L", "/etc/kubernetes", "/var/lib/kubelet")
SETTINGS = (
    *("(", "-path", "/etc/kubernetes/tmp", "-o", "-path", "/var/lib/kubelet/*", "-type", "d", ")", "-prune"),
    *("-o", "-type", "f", "-size", "-1025k"),
    *("(", "!", "-path", "/var/lib/kubelet/*", "-o", "-name", "*.yaml", "-o", "-name", "*.env", ")", "-print0"),
)
_FLAG = re.compile(r"\0--([a-z0-9-]+)(?:=|\0(?!-))([^\0]*)")  # its value may be the next word
# What an API server does without a configuration, so that a restore does the same.
UNENCRYPTED = b"""\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [{identity: {}}]
"""


def read_settings(connection: Connection, *, timeout: float) -> dict[str, bytes]:
    """The files of a node by their paths; its encryption keys, and those of etcd, are where cpkit has them, too."""
    moved = moved_files(connection, timeout=timeout)
    if server := moved.get(f"{PKI}/etcd/server.crt"):  # kubespray has the keys of all members beside it
        more = [str(PurePosixPath(server).parent), ETCD_SETTINGS, moved[ETCD_CA[0]]]
    else:
        more = [*moved.values()]
    done = connection.run([*FIND, *more, *SETTINGS], sudo=True, timeout=timeout)
    paths = sorted({path for path in done.stdout.decode().split("\0") if path})
    if done.rc or API_SERVER not in paths:
        why = done.last_error if done.rc else f"there is no {API_SERVER}"
        raise CpkitError(f"its settings cannot be read: {why}", node=connection.node.name, hint="See: cpkit health")
    held = read_files(connection, paths, timeout=timeout)
    keys = encryption_file(held[API_SERVER].decode())
    held[ENCRYPTION] = read_files(connection, [keys], timeout=timeout)[keys] if keys else UNENCRYPTED
    return held | {usual: held[path] for usual, path in moved.items() if path in held}


def _read_manifest(manifest: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The spec of the API server's Pod, and its container."""
    spec = YAML(typ="safe").load(manifest)["spec"]
    return spec, next(each for each in spec["containers"] if each["name"] == "kube-apiserver")


def manifest_flags(manifest: str) -> dict[str, str]:
    """The API server's flags that have a value; of one that is given several times, the first."""
    _, server = _read_manifest(manifest)
    return _flags_of(server)


def _flags_of(server: dict[str, Any]) -> dict[str, str]:
    words = "\0".join(map(str, (*server["command"], *server.get("args", ()))))
    return dict(reversed(_FLAG.findall(words)))


def encryption_file(manifest: str) -> str:
    """Where the machine has the configuration by which its API server encrypts; "" if there is none."""
    spec, server = _read_manifest(manifest)
    if not (named := _flags_of(server).get("encryption-provider-config")):
        return ""
    path = PurePosixPath(named)
    volumes = {each["name"]: each["hostPath"]["path"] for each in spec["volumes"] if "hostPath" in each}
    mounts = [each for each in server["volumeMounts"] if path.is_relative_to(each["mountPath"])]
    mount = max(mounts, key=lambda each: len(each["mountPath"]), default={"name": ""})
    if mount["name"] not in volumes:
        raise CpkitError(f"{API_SERVER} mounts no folder of the machine that has {path}, the encryption keys")
    return str(volumes[mount["name"]] / path.relative_to(mount["mountPath"]))

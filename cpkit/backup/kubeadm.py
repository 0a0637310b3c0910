"""What a backup holds of a control-plane node that kubeadm has made, also for kubespray."""

from pathlib import PurePosixPath

from cpkit.errors import CpkitError
from cpkit.layout.paths import ETCD_SETTINGS
from cpkit.pki.authorities import ENCRYPTION, ETCD_CA
from cpkit.snapshot.etcd import API_SERVER, PKI, moved_files
from cpkit.snapshot.manifests import parse_container
from cpkit.ssh import Connection, read_files

# All settings but what kubeadm keeps of earlier upgrades, and large files, such as backups that somebody put there.
FIND = ("find", "-L", "/etc/kubernetes", "/var/lib/kubelet")
SETTINGS = (
    *("(", "-path", "/etc/kubernetes/tmp", "-o", "-path", "/var/lib/kubelet/*", "-type", "d", ")", "-prune"),
    *("-o", "-type", "f", "-size", "-1025k"),
    *("(", "!", "-path", "/var/lib/kubelet/*", "-o", "-name", "*.yaml", "-o", "-name", "*.env", ")", "-print0"),
)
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
    if f"{PKI}/etcd/healthcheck-client.crt" in moved:  # kubespray, which has the keys of all members in one directory
        more = [str(PurePosixPath(moved[f"{PKI}/etcd/server.crt"]).parent), ETCD_SETTINGS, moved[ETCD_CA[0]]]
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


def manifest_flags(manifest: str) -> dict[str, str]:
    """The API server's flags that have a value; of one that is given several times, the first."""
    return dict(reversed(parse_container(manifest, "kube-apiserver").flags))


def encryption_file(manifest: str) -> str:
    """Where the machine has the configuration by which its API server encrypts; "" if there is none."""
    server = parse_container(manifest, "kube-apiserver")
    if not server.flags:
        raise CpkitError(f"{API_SERVER} is not a valid manifest", hint="Fix it: it says where the encryption keys are.")
    if not (path := server.flag("encryption-provider-config")):
        return ""
    if not (on_host := server.host_path(path)):
        raise CpkitError(f"{API_SERVER} mounts no folder of the machine that has {path}, the encryption keys")
    return on_host

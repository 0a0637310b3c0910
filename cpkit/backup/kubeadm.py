"""Read the files to back up from a kubeadm or Kubespray control-plane node."""

from pathlib import PurePosixPath

from cpkit.errors import CpkitError
from cpkit.layout.paths import ENCRYPTION, ETCD_SETTINGS, PKI
from cpkit.pki.authorities import ETCD_CA
from cpkit.snapshot.etcd import API_SERVER, moved_files
from cpkit.snapshot.manifests import parse_container
from cpkit.ssh import Connection, read_files

# All configuration, except kubeadm's copies from earlier upgrades and large files such as stray backups.
FIND = ("find", "-L", "/etc/kubernetes", "/var/lib/kubelet")
SETTINGS = (
    *("(", "-path", "/etc/kubernetes/tmp", "-o", "-path", "/var/lib/kubelet/*", "-type", "d", ")", "-prune"),
    *("-o", "-type", "f", "-size", "-1025k"),
    *("(", "!", "-path", "/var/lib/kubelet/*", "-o", "-name", "*.yaml", "-o", "-name", "*.env", ")", "-print0"),
)
# The API server's behavior without an encryption configuration, made explicit so that a restore reproduces it.
UNENCRYPTED = b"""\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [{identity: {}}]
"""


def read_settings(connection: Connection, *, timeout: float) -> dict[str, bytes]:
    """Read a node's files by path. The encryption configuration and etcd's keys also appear at cpkit's paths."""
    moved = moved_files(connection, timeout=timeout)
    if f"{PKI}/etcd/healthcheck-client.crt" in moved:  # Kubespray keeps all members' keys in one directory
        more = [str(PurePosixPath(moved[f"{PKI}/etcd/server.crt"]).parent), ETCD_SETTINGS, moved[ETCD_CA[0]]]
    else:
        more = [*moved.values()]
    result = connection.run([*FIND, *more, *SETTINGS], sudo=True, timeout=timeout)
    paths = sorted({path for path in result.stdout.decode().split("\0") if path})
    if result.rc or API_SERVER not in paths:
        why = result.last_error if result.rc else f"{API_SERVER} is missing"
        raise CpkitError(f"cannot read the configuration: {why}", node=connection.node.name, hint="See: cpkit health")
    files = read_files(connection, paths, timeout=timeout)
    keys = encryption_file(files[API_SERVER].decode())
    files[ENCRYPTION] = read_files(connection, [keys], timeout=timeout)[keys] if keys else UNENCRYPTED
    return files | {usual: files[path] for usual, path in moved.items() if path in files}


def manifest_flags(manifest: str) -> dict[str, str]:
    """Return the API server's flags that have a value. If a flag is repeated, its first value is returned."""
    return dict(reversed(parse_container(manifest, "kube-apiserver").flags))


def encryption_file(manifest: str) -> str:
    """Return the host path of the API server's encryption configuration, or "" if there is none."""
    server = parse_container(manifest, "kube-apiserver")
    if not server.flags:
        raise CpkitError(
            f"{API_SERVER} is not a valid manifest", hint="Fix it; cpkit needs it to find the encryption keys."
        )
    if not (path := server.flag("encryption-provider-config")):
        return ""
    if not (on_host := server.host_path(path)):
        raise CpkitError(f"{API_SERVER} has no hostPath volume that contains the encryption configuration {path}")
    return on_host

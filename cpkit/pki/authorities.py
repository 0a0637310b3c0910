"""A cluster's CAs and the other secrets that its control-plane nodes share."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache

from cpkit.errors import Refused
from cpkit.layout.paths import ENCRYPTION, PKI
from cpkit.pki.certificates import (
    Authority,
    PrivateKey,
    key_from_pem,
    key_to_pem,
    new_authority,
    new_key,
    new_signing_key,
    public_to_pem,
    signing_key_from_pem,
)
from cpkit.pki.encryption_config import encryption_configuration, new_secret

CLUSTER_CA = (f"{PKI}/ca.crt", f"{PKI}/ca.key")
ETCD_CA = (f"{PKI}/etcd/ca.crt", f"{PKI}/etcd/ca.key")
FRONT_PROXY_CA = (f"{PKI}/front-proxy-ca.crt", f"{PKI}/front-proxy-ca.key")
AUTHORITIES = (CLUSTER_CA[0], FRONT_PROXY_CA[0], ETCD_CA[0])
CA_KEYS = (CLUSTER_CA[1], ETCD_CA[1], FRONT_PROXY_CA[1])  # absent from the nodes with an external CA
SERVICE_ACCOUNT_KEY = f"{PKI}/sa.key"
SERVICE_ACCOUNT_PUBLIC = f"{PKI}/sa.pub"
BACKUP_KEY = f"{PKI}/backup.key"  # signs backups; clusters from earlier releases get one with their next change
# kube-controller-manager needs a file with only the signing certificate, while ca.crt holds every trusted one.
SIGNING = f"{PKI}/ca-signing.pem"
# The files that are identical on all control-plane nodes.
SHARED_FILES = (*CLUSTER_CA, *ETCD_CA, *FRONT_PROXY_CA, SERVICE_ACCOUNT_KEY, ENCRYPTION)

PUBLIC = re.compile(r"-----BEGIN PUBLIC KEY-----.+?-----END PUBLIC KEY-----\n", re.DOTALL)
PUBLIC_CERTIFICATES = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
Held = Mapping[str, str]  # path on a node -> content


@cache
def ca_file_of(path: str) -> str:
    """Return the path of the CA that must have signed the certificate at `path`."""
    if path in AUTHORITIES:
        return path
    if path.startswith(f"{PKI}/etcd/") or path.endswith("/apiserver-etcd-client.crt"):
        return ETCD_CA[0]
    return FRONT_PROXY_CA[0] if path.endswith("/front-proxy-client.crt") else CLUSTER_CA[0]


@dataclass(frozen=True)
class Authorities:
    """A cluster's shared secrets, held in memory."""

    cluster: Authority
    etcd: Authority
    front_proxy: Authority
    service_account: PrivateKey
    encryption: str  # the EncryptionConfiguration, as YAML
    also_verifies: tuple[str, ...] = ()  # additional PEM public keys whose service account tokens are valid
    signing: str = field(default="", repr=False)  # the PEM key that signs backups

    def files(self) -> dict[str, str]:
        """Return the contents of the shared files, keyed by their path on a node."""
        files: dict[str, str] = {}
        for paths, ca in ((CLUSTER_CA, self.cluster), (ETCD_CA, self.etcd), (FRONT_PROXY_CA, self.front_proxy)):
            files |= dict(zip(paths, (ca.bundle_pem, ca.key_pem), strict=True))
        files[SERVICE_ACCOUNT_KEY] = key_to_pem(self.service_account)
        files[SERVICE_ACCOUNT_PUBLIC] = "".join((public_to_pem(self.service_account), *self.also_verifies))
        files[ENCRYPTION] = self.encryption
        return files | ({BACKUP_KEY: self.signing} if self.signing else {})

    @classmethod
    def from_files(cls, held: Held) -> "Authorities":
        """Parse the shared files; raise ValueError if one is invalid or does not match its key."""

        def read(paths: tuple[str, str]) -> Authority:
            try:
                return Authority.from_pem(held[paths[0]], held[paths[1]])
            except ValueError as error:
                raise ValueError(f"{paths[0]}: {error}") from error

        service_account = key_from_pem(held[SERVICE_ACCOUNT_KEY])
        own, *others = PUBLIC.findall(held.get(SERVICE_ACCOUNT_PUBLIC, "")) or [""]
        also = tuple(others) if own == public_to_pem(service_account) else ()
        cas = read(CLUSTER_CA), read(ETCD_CA), read(FRONT_PROXY_CA)
        return cls(*cas, service_account, held[ENCRYPTION], also, held.get(BACKUP_KEY, ""))


def require_matching_keys(held: Held) -> None:
    """Raise ValueError if a CA or key is invalid or mismatched. An external CA has no key here, and is not checked."""
    if all(held.get(path) for path in SHARED_FILES):
        Authorities.from_files(held)


def new_authorities(*, key_type: str, ca_days: int) -> Authorities:
    return Authorities(
        cluster=new_authority("kubernetes", key_type=key_type, days=ca_days),
        etcd=new_authority("etcd-ca", key_type=key_type, days=ca_days),
        front_proxy=new_authority("front-proxy-ca", key_type=key_type, days=ca_days),
        service_account=new_key(key_type),
        encryption=encryption_configuration(new_secret()),
        signing=new_signing_key(),
    )


def adopt_authorities(nodes: Mapping[str, Held], *, started: bool) -> Authorities | None:
    """Return the CAs that the nodes already have, or None if the cluster is new and may get new ones.

    Nodes with different CAs are refused, because they belong to different clusters. An incomplete set of files is
    replaced only if no etcd member has ever `started`.
    """
    complete = {name: held for name, held in sorted(nodes.items()) if all(held.get(path) for path in SHARED_FILES)}
    if not complete:
        if started:
            _refuse_incomplete(nodes)
        return None
    source, reference = next(iter(complete.items()))
    signing = next((held[BACKUP_KEY] for _, held in sorted(nodes.items()) if _can_sign(held.get(BACKUP_KEY, ""))), "")
    # Derive a missing backup key, so that nodes that receive it in separate runs (with --only) get the same one.
    reference = {**reference, BACKUP_KEY: signing or new_signing_key(reference[SERVICE_ACCOUNT_KEY])}
    for name, held in sorted(nodes.items()):
        for path in SHARED_FILES:
            if held.get(path) and held[path] != reference[path]:
                raise Refused(
                    f"{name} and {source} have different {path}",
                    hint="The nodes belong to different clusters, or the file was edited. Correct the node's address "
                    "or the file, then run the same command again. If `cpkit health` shows an unfinished CA or "
                    "encryption key rotation, finish that instead.",
                )
    try:
        return Authorities.from_files(reference)
    except ValueError as error:
        raise Refused(f"{error}", node=source, hint="Restore the file from another node or a backup.") from error


def _can_sign(key: str) -> bool:
    """Return whether a backup signing key is valid. A damaged one is replaced."""
    try:
        return bool(signing_key_from_pem(key))
    except ValueError:
        return False


def _refuse_incomplete(nodes: Mapping[str, Held]) -> None:
    name, held = min(nodes.items())
    missing = next(path for path in SHARED_FILES if not held.get(path))
    raise Refused(
        f"etcd has data, but {missing} is missing, and no other node has all of the shared files",
        node=name,
        hint="Restore the file from a backup. With new CAs, the cluster could not read its own data.",
    )


def refuse_lost_etcd_data(held: Mapping[str, bool], *, established: bool) -> None:
    """Refuse to start an empty etcd member in an existing cluster.

    A member that lost its data has forgotten its votes, which can lose committed writes. `established` means that an
    API server was set up on some node, which happens only after etcd has run on all of them.
    """
    lost = sorted(name for name, has_data in held.items() if not has_data)
    if not established or not lost:
        return
    if len(lost) == len(held):
        raise Refused(
            "the cluster exists, but all of its nodes have lost their etcd data",
            hint="Check that their disks are mounted. If the data is lost, restore a backup: cpkit restore etcd",
        )
    others = f" (and {', '.join(lost[1:])})" if lost[1:] else ""
    raise Refused(
        f"the cluster exists, but this node has lost its etcd data{others}",
        node=lost[0],
        hint="Check that its disk is mounted. cpkit does not start an empty member, because that can lose data.\n"
        f"  If the data is permanently lost, replace the node: cpkit node replace {lost[0]}",
    )

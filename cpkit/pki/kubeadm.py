"""Renew certificates that kubeadm issued. Renewed certificates keep their subject, SANs and other extensions."""

import re
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from cpkit.layout.kubeadm import KUBEADM
from cpkit.pki.authorities import CLUSTER_CA, ETCD_CA, FRONT_PROXY_CA, Held, ca_file_of
from cpkit.pki.certificates import (
    Authority,
    certificate_to_pem,
    issue_again,
    key_from_pem,
    key_to_pem,
    misfit,
    new_key,
    profile_of,
)
from cpkit.pki.leaves import (
    HeldLeaf,
    NodeFile,
    NodeIdentity,
    Renewal,
    embedded_credentials,
    encoded,
    key_path,
    leaf_path,
)

PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.+?-----END [A-Z ]*PRIVATE KEY-----\n?", re.DOTALL)
KUBELET = KUBEADM.kubelet_leaf
CONTROLLER_FILES = ("controller-manager.conf", "scheduler.conf")


def kubeadm_paths() -> tuple[str, ...]:
    """Return the files that `renewed_files` needs from a node."""
    leaves = (path for name in KUBEADM.leaves for path in dict.fromkeys((leaf_path(name), key_path(leaf_path(name)))))
    return (*CLUSTER_CA, *ETCD_CA, *FRONT_PROXY_CA, *leaves)


def renews_itself(name: str, not_after: float, now: float) -> bool:
    """Return whether to skip a certificate: the kubelet renews its own as long as it has not expired."""
    return name == KUBELET and not_after > now


def renewed_files(node: NodeIdentity, authorities: Held, held: Held, renewal: Renewal) -> tuple[NodeFile, ...]:
    """Return a node's renewed certificates and keys. Everything else in their files is preserved."""
    files: list[NodeFile] = []
    for name in filter(renewal.touches, KUBEADM.leaves):  # an external etcd's CA has no key on this node
        path, text = leaf_path(name), held.get(leaf_path(name), "")
        certificate, key = (
            embedded_credentials(text) if name.endswith(".conf") else (text, held.get(key_path(path), ""))
        )
        try:
            old, *chain = x509.load_pem_x509_certificates(certificate.encode())
        except ValueError:
            continue  # without the old certificate, the subject and SANs are unknown
        signer = Authority.from_pem(*(authorities[file] for file in (ca_file_of(path), key_path(ca_file_of(path)))))
        if not _is_due(name, old, key, signer, renewal):
            continue
        fresh = new_key(node.key_type)
        new = issue_again(signer, old, key=fresh, days=node.leaf_days)
        pair = "".join(map(certificate_to_pem, (new, *chain))), key_to_pem(fresh)
        if name.endswith(".conf"):
            for before, after in zip((certificate, key), pair, strict=True):
                text = text.replace(encoded(before), encoded(after))
            files.append(NodeFile(path, text))
        elif key_path(path) == path:
            files.append(NodeFile(path, "".join(pair)))
        else:  # written back to back, because a service may reload between the two
            files += [NodeFile(key_path(path), pair[1]), NodeFile(path, pair[0])]
    return tuple(files)


def _is_due(name: str, old: x509.Certificate, key: str, signer: Authority, renewal: Renewal) -> bool:
    now = datetime.now(UTC).timestamp()
    span = old.not_valid_before_utc.timestamp(), old.not_valid_after_utc.timestamp()
    try:
        problem = misfit(old, profile_of(old), signer, key_from_pem("".join(PRIVATE_KEY.findall(key))))
    except ValueError:
        problem = "does not match its key"
    held = HeldLeaf(name, old.fingerprint(hashes.SHA256()).hex(), *span, problem)
    return not renews_itself(name, span[1], now) and bool(renewal.reason(held, now))

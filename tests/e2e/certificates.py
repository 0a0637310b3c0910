"""Read, overwrite and sign the certificates of a cluster in a lab."""

import subprocess

from cpkit.inventory.load import load_inventory
from cpkit.pki.authorities import SERVICE_ACCOUNT_PUBLIC, SHARED_FILES, Authorities
from cpkit.pki.certificates import certificate_to_pem, issue, key_to_pem, new_key
from cpkit.pki.leaves import LEAF_NAMES
from cpkit.ssh import connect, read_files
from tests.e2e.lab import parse_json, run_cpkit

PKI = "/etc/kubernetes/pki"
CHECKSUMS = f"cd {PKI} && sha256sum *.crt *.key etcd/*.crt etcd/*.key sa.pub ../admin.conf"


def credentials(lab):
    """Return the entries of `cpkit certs` by (node, name), even if some are invalid. A bundle gives its first one."""
    listed = parse_json(run_cpkit("certs", "-i", str(lab.inventory), "-o", "json").stdout)["credentials"]
    return {(entry["node"], entry["name"]): entry for entry in reversed(listed)}


def serials(lab):
    """Return the serial number of each leaf certificate by (node, name)."""
    return {place: entry["serial"] for place, entry in credentials(lab).items() if place[1] in LEAF_NAMES}


def renewed(lab, before):
    """Return (node, name) of the leaf certificates that have changed since `before = serials(lab)`."""
    after = serials(lab)
    return {place for place, serial in before.items() if after[place] != serial}


def read_authorities(lab):
    with connect(load_inventory(lab.inventory).control_plane[0]) as connection:
        files = read_files(connection, [*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC], timeout=10)
    return Authorities.from_files({path: data.decode() for path, data in files.items()})


def leaf_files(leaf, authorities, **validity):
    """Issue a leaf certificate with a new key, and return both as files for `write_files`."""
    key = new_key("ecdsa-p256")
    certificate = issue(leaf.signer(authorities), leaf.profile, key=key, **validity)
    return {f"{leaf.name}.key": key_to_pem(key), f"{leaf.name}.crt": certificate_to_pem(certificate)}


def write_files(lab, node, files):
    """Overwrite files in a node's PKI directory, keeping their owner and mode."""
    for name, content in files.items():
        lab.on(node, f"cat > {PKI}/{name} <<EOF\n{content}EOF")


def sign_requests(requests, authorities, scratch):
    """Sign the requests in a directory as its README describes."""
    signers = {"etcd": authorities.etcd, "front_proxy": authorities.front_proxy, "cluster": authorities.cluster}
    for name, authority in signers.items():
        (scratch / f"{name}.crt").write_text(authority.certificate_pem)
        (scratch / f"{name}.key").write_text(authority.key_pem)
    rows = [line.split("|") for line in (requests / "README.md").read_text().splitlines() if line.startswith("| `")]
    for _, request, ca, *_ in rows:
        path, signer = str(requests / request.strip(" `")), str(scratch / ca.strip())
        words = ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key", "-days", "90", "-copy_extensions", "copy"]
        words += ["-out", path.removesuffix(".csr") + ".crt"]
        subprocess.run(["openssl", "x509", "-req", "-in", path, *words], check=True, capture_output=True, timeout=20)

"""Run etcd as a systemd service on lab hosts, with its files at Kubespray's paths."""

from collections.abc import Sequence

from cpkit.binaries.fetch import ensure
from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.lab.containers import path_on_node
from cpkit.operations.lab.kubeadm import write_file
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.e2e.lab import Lab

SSL = "/etc/ssl/etcd/ssl"
PORTS = {"etcd": (2379, 2380), "etcd-events": (2383, 2382)}


def etcd_keys(nodes: Sequence[Node], *names: str) -> dict[str, str]:
    authority = new_authority("etcd-ca", key_type="rsa-2048", days=36500)
    files = {"ca.pem": authority.certificate_pem, "ca-key.pem": authority.key_pem}
    sans = (*names, *(node.address for node in nodes))
    for name in (f"{kind}-{node.name}" for node in nodes for kind in ("member", "admin", "node")):
        key = new_key("rsa-2048")
        leaf = issue(authority, Profile(f"etcd-{name}", sans=sans, server=True), key=key, days=36500)
        files |= {f"{name}.pem": certificate_to_pem(leaf), f"{name}-key.pem": key_to_pem(key)}
    return files


def etcd_settings(unit: str, node: Node, nodes: Sequence[Node]) -> str:
    clients, peers = PORTS[unit]
    members = {host: f"{unit}{number}" for number, host in enumerate(nodes, 1)}
    settings = {
        "NAME": members[node],
        "DATA_DIR": f"/var/lib/{unit}",
        "INITIAL_CLUSTER": ",".join(f"{name}=https://{host.address}:{peers}" for host, name in members.items()),
        "ADVERTISE_CLIENT_URLS": f"https://{node.address}:{clients}",
        "LISTEN_CLIENT_URLS": f"https://{node.address}:{clients},https://127.0.0.1:{clients}",
        **dict.fromkeys(("LISTEN_PEER_URLS", "INITIAL_ADVERTISE_PEER_URLS"), f"https://{node.address}:{peers}"),
        "HEARTBEAT_INTERVAL": 250,
        "ELECTION_TIMEOUT": 5000,
    }
    member, admin = f"{SSL}/member-{node.name}", f"{SSL}/admin-{node.name}"
    for kind in ("", "PEER_"):
        settings |= {f"{kind}TRUSTED_CA_FILE": f"{SSL}/ca.pem", f"{kind}CLIENT_CERT_AUTH": "true"}
        settings |= {f"{kind}CERT_FILE": f"{member}.pem", f"{kind}KEY_FILE": f"{member}-key.pem"}
    lines = [f"ETCD_{name}={value}" for name, value in settings.items()]
    return "\n".join([*lines, f"ETCDCTL_CERT={admin}.pem", f"ETCDCTL_KEY={admin}-key.pem", ""])


def start_etcd(lab: Lab, nodes: Sequence[Node], keys: dict[str, str], *units: str) -> None:
    spec = load_inventory(lab.inventory).spec
    program = path_on_node(ensure(spec.kubernetes, spec.etcd)["etcd"].path)
    for node in nodes:
        for name, text in keys.items():
            write_file(node, f"{SSL}/{name}", text)
        for unit in units:
            write_file(node, f"/etc/{unit}.env", etcd_settings(unit, node, nodes))
            service = f"[Service]\nType=notify\nEnvironmentFile=/etc/{unit}.env\nExecStart={program}\n"
            write_file(node, f"/etc/systemd/system/{unit}.service", service)
        lab.on(node.name, f"systemctl start --no-block {' '.join(units)}")

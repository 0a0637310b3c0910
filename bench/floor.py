"""The lower bound for a bootstrap: only what the hosts need to start, without Ansible or checks."""

import time
from collections.abc import Callable, Mapping

from cpkit.binaries.fetch import by_name, cluster_targets, fetch, runtime_targets
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Cluster, Node
from cpkit.lab.containers import path_on_node
from cpkit.ssh import connect, fan_out

TIMEOUT = 300.0
# Excludes flannel, which the kubelet would start. Its CNI configuration is enough to make the node Ready.
KUBELET_FILES = (
    "--exclude=flannel.service etc/cni etc/cpkit etc/kubernetes etc/containerd etc/systemd/system"
    " var/lib/kubelet/config.yaml"
)
FILES = {
    "control_plane": KUBELET_FILES,
    "worker": KUBELET_FILES,
    "load_balancer": "etc/haproxy etc/keepalived etc/systemd/system",
}
CONTROL_PLANE = "etcd kube-apiserver kube-controller-manager kube-scheduler"
FIRST_START = r"""
useradd --system --home-dir /var/lib/etcd --no-create-home --shell /usr/sbin/nologin etcd
install --directory --mode=0700 --owner=etcd --group=etcd /var/lib/etcd
install --directory --mode=0700 /var/log/kubernetes
mkdir --parents /run/cpkit
printf '%s\n' ETCD_INITIAL_CLUSTER={members} ETCD_INITIAL_CLUSTER_STATE=new >/run/cpkit/etcd-first-start.env
"""
UNPACK = """
tar --extract --file=- --directory=/
systemctl daemon-reload
"""
# The kubelet starts once the endpoint responds, because it would back off before that.
START = """
systemctl start --no-block containerd {units}
for server in {servers}; do
  until curl --silent --fail --max-time 2 --output /dev/null --cacert /etc/kubernetes/pki/ca.crt https://$server/readyz
  do sleep 0.2; done
done
systemctl start --no-block kubelet
python3 -c '
import sys, time
sys.path.append("/etc/cpkit")
from wait_for_node import holder
while not holder("{endpoint}", "{name}"):
    time.sleep(0.2)'
"""


def read_files(cluster: Cluster) -> dict[str, bytes]:
    """Archive the files that a bootstrap wrote on each host, except binaries and data."""
    return _run(cluster, lambda node: f"tar --create --file=- --directory=/ {FILES[node.role]}", {})


def start_by_hand(cluster: Cluster, files: Mapping[str, bytes]) -> float:
    """Unpack these files on new hosts, and return the seconds until every API server and node is ready."""
    binaries = _copy_binaries(cluster)
    began = time.monotonic()
    _run(cluster, lambda node: _script(cluster, node, binaries), files)
    return time.monotonic() - began


def _script(cluster: Cluster, node: Node, binaries: str) -> str:
    if node.role == "load_balancer":
        return f"{UNPACK}systemctl start haproxy keepalived"
    start = {"endpoint": cluster.endpoint, "name": node.name}
    if node.role == "worker":
        return UNPACK + binaries + START.format(units="", servers=cluster.endpoint, **start)
    members = ",".join(f"{peer.name}=https://{peer.address}:2380" for peer in cluster.control_plane)
    servers = f"127.0.0.1:6443 {cluster.endpoint}"
    first = FIRST_START.format(members=members)
    return first + UNPACK + binaries + START.format(units=CONTROL_PLANE, servers=servers, **start)


def _copy_binaries(cluster: Cluster) -> str:
    """Build a script that installs the binaries where the units expect them; identical files are hard-linked."""
    lines, copied = [], dict[str, str]()
    targets = (*cluster_targets(cluster.spec.kubernetes, cluster.spec.etcd), *runtime_targets(cluster.spec.kubernetes))
    for binary in by_name(map(fetch, targets)).values():
        home = f"/opt/cpkit/{binary.component}"
        target = f"{home}/{binary.version}/{binary.name}"
        source = path_on_node(binary.path)
        first = copied.setdefault(binary.sha256, target)
        lines.append(f"mkdir --parents {home}/{binary.version}")
        lines.append(f"install --mode=0755 {source} {target}" if first == target else f"ln {first} {target}")
        lines.append(f"ln --symbolic --force --no-dereference {binary.version} {home}/current")
    return "\n".join(lines)


def _run(cluster: Cluster, script: Callable[[Node], str], stdin: Mapping[str, bytes]) -> dict[str, bytes]:
    """Run a script as root on all hosts in parallel, and return the output of each."""

    def work(node: Node) -> bytes:
        with connect(node) as connection:
            argv = ["sh", "-ec", script(node)]
            done = connection.run(argv, stdin=stdin.get(node.name, b""), sudo=True, timeout=TIMEOUT)
        if done.rc:
            raise CpkitError(done.last_error)
        return done.stdout

    outputs = {}
    for name, result in fan_out(cluster.nodes, work, deadline=TIMEOUT).items():
        if isinstance(result, CpkitError):
            raise result
        outputs[name] = result
    return outputs

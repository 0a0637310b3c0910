"""Connect to etcd members, defragment them, and transfer leadership."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from time import monotonic

from cpkit.errors import CpkitError
from cpkit.etcd.client import EtcdUnavailable, MemberClient
from cpkit.health.quorum import leader
from cpkit.inventory.cluster import Cluster, Node
from cpkit.layout.paths import PKI
from cpkit.snapshot.collect import collect
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import connect

CALL_TIMEOUT = 10.0  # seconds for one call to a member
RESTART_TIMEOUT = 200.0  # seconds an API server may take to drain, stop and start
ETCDCTL = (
    "/opt/cpkit/etcd/current/etcdctl",
    "--endpoints=https://127.0.0.1:2379",
    f"--cacert={PKI}/etcd/ca.crt",
    f"--cert={PKI}/etcd/healthcheck-client.crt",
    f"--key={PKI}/etcd/healthcheck-client.key",
)


@dataclass(frozen=True)
class MemberAccess:
    """How to reach a cluster's members."""

    look: Callable[[], Snapshot]
    open: Callable[[str], AbstractContextManager[MemberClient]]  # opens a client for a node's member
    defragment: Callable[[str, float, bool], None]  # node, timeout, and whether to stop its API server meanwhile


def members_over_ssh(cluster: Cluster) -> MemberAccess:
    """Connect to each member through an SSH tunnel to its own node, or to a control-plane node if it is external."""
    nodes = {node.name: node for node in cluster.control_plane}

    def defragment(name: str, timeout: float, drain: bool) -> None:
        if cluster.layout.managed:
            defragment_node(nodes[name], timeout, drain=drain)
            return
        with open_member(cluster.members[name], timeout=timeout) as client:  # a static Pod API server keeps running
            client.defragment(timeout=timeout)

    return MemberAccess(
        look=lambda: collect(cluster),
        open=lambda name: open_member(cluster.members[name], timeout=CALL_TIMEOUT),
        defragment=defragment,
    )


def defragment_node(node: Node, timeout: float, *, drain: bool) -> None:
    """Defragment a node's member. With `drain`, stop the node's API server first.

    This runs in a transient systemd unit, so the API server starts again even if cpkit dies.
    """
    api_server = (
        ("ExecStartPre=systemctl stop kube-apiserver", "ExecStopPost=systemctl start kube-apiserver") if drain else ()
    )
    unit = ["--unit=cpkit-defragment", f"--property=TimeoutStartSec={RESTART_TIMEOUT:.0f}"]
    unit += [f"--property={setting}" for setting in api_server]
    command = [*ETCDCTL, f"--command-timeout={timeout:.0f}s", "defrag"]
    with connect(node) as connection:
        argv = ["systemd-run", "--wait", "--pipe", "--collect", "--quiet", *unit, *command]
        result = connection.run(argv, sudo=True, timeout=timeout + RESTART_TIMEOUT)
    if result.rc:
        raise CpkitError(
            f"defragmentation failed: {result.last_error}", node=node.name, hint="See: journalctl -u cpkit-defragment"
        )


MOVE_ATTEMPTS = 3


@dataclass(frozen=True)
class Handover:
    """A completed leadership transfer."""

    before: str
    after: str
    seconds: float


def hand_over_leadership(members: MemberAccess, snapshot: Snapshot, to: str) -> Handover:
    """Transfer etcd leadership to a member, retrying if the transfer times out."""
    before = leader(snapshot)
    if before == to:
        return Handover(before, to, 0.0)
    began, target = monotonic(), snapshot.etcd.statuses[to].id
    with members.open(before) as client:
        for left in reversed(range(MOVE_ATTEMPTS)):
            try:
                client.move_leader(target)
                break
            except EtcdUnavailable:
                if client.status().leader == target:
                    break
                if not left:
                    raise
    return Handover(before, to, monotonic() - began)

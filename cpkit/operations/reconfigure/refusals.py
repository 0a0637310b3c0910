"""Refuse changes that cannot be made to a running cluster."""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from cpkit.change.refusals import Refusal
from cpkit.health.control_plane import issuer_problems
from cpkit.layout.paths import POLICY_UNIT
from cpkit.operations.reconfigure.changes import AUTHENTICATION, Change
from cpkit.snapshot.model import Snapshot

UNITS = "/etc/systemd/system"
PUT_BACK = "Restore the previous value in the inventory."
NEW_CLUSTER = f"{PUT_BACK} To change it, create a new cluster and move the workloads."
MEMBERS = "To change nodes, use cpkit node add, remove, or replace."
ENDPOINT = (
    f"{PUT_BACK} All nodes use it.\n"
    "  To give clients another name or address, add it to cluster_extra_sans and point it at the load balancers."
)


@dataclass(frozen=True)
class FixedSetting:
    """A setting that cannot change in a running cluster, and how to find it in a file."""

    path: str
    pattern: str
    what: str
    hint: str = NEW_CLUSTER

    def value(self, text: str) -> str:
        """Read the value from a file's content. If a flag is repeated, the first value counts."""
        matches = re.findall(self.pattern, text, re.MULTILINE)
        return ", ".join(matches[:1] if self.path.endswith(".service") else matches)


def _flag(component: str, name: str, what: str, hint: str = NEW_CLUSTER) -> FixedSetting:
    return FixedSetting(f"{UNITS}/{component}.service", rf'^  "?--{name}=(.*?)"?(?: \\)?$', what, hint)


FIXED_SETTINGS = (
    FixedSetting("/etc/cpkit/cluster.json", r'"address": "([^"]*)"', "the node address (node_address)", MEMBERS),
    _flag("etcd", "name", "the etcd member name", MEMBERS),
    _flag("etcd", "data-dir", "the etcd data directory (etcd_data_dir)", f"{PUT_BACK} cpkit does not move the data."),
    _flag("etcd", "initial-advertise-peer-urls", "the etcd member address", MEMBERS),
    _flag("kube-apiserver", "advertise-address", "the API server's advertised address", MEMBERS),
    _flag("kube-apiserver", "etcd-prefix", "the etcd key prefix"),
    _flag(
        "kube-apiserver",
        "encryption-provider-config",
        "the encryption configuration file",
        f"{PUT_BACK} To replace the key: cpkit encryption rotate",
    ),
    _flag(
        "kube-apiserver",
        "service-account-issuer",
        "the service account token issuer (cluster_dns_domain)",
        f"{PUT_BACK} All service account tokens would become invalid.",
    ),
    _flag("kube-apiserver", "service-cluster-ip-range", "the Service CIDR (cluster_service_cidr)"),
    _flag("kube-controller-manager", "cluster-cidr", "the Pod CIDR (cluster_pod_cidr)"),
    _flag("kube-controller-manager", "service-cluster-ip-range", "the Service CIDR (cluster_service_cidr)"),
    FixedSetting(
        "/etc/containerd/config.toml",
        r'^  bin_dirs? = \[?"(/opt/cni/bin)"',
        "the CNI plugin directory (cluster_pod_network)",
    ),
    FixedSetting(
        "/etc/haproxy/haproxy.cfg", r"^    bind :(\d+)$", "the API endpoint's port (cluster_endpoint)", ENDPOINT
    ),
    FixedSetting(
        "/etc/keepalived/keepalived.conf",
        r"virtual_ipaddress \{\s+([^/\s]+)",
        "the API endpoint's address (cluster_endpoint)",
        ENDPOINT,
    ),
    FixedSetting(
        "/etc/keepalived/keepalived.conf",
        r"virtual_router_id (\d+)",
        "the VRRP router ID (load_balancer_virtual_router_id)",
        f"{PUT_BACK} Load balancers with different IDs would all hold the VIP.",
    ),
)


def refuse_fixed_settings(changes: Collection[Change], kinds: Iterable[Collection[str]]) -> Iterator[Refusal]:
    """Refuse fixed settings that differ on every host of a kind, which means that the inventory was changed.

    If only some hosts differ, they have drifted, and are corrected.
    """
    kinds = [nodes for nodes in kinds if nodes]
    for fixed in FIXED_SETTINGS:
        values = {
            change.node: (fixed.value(diff.before), fixed.value(diff.after))
            for change in changes
            for diff in change.diffs
            if diff.path == fixed.path and diff.before
        }
        differing = {node: pair for node, pair in values.items() if pair[0] != pair[1]}
        if changed := next((nodes for nodes in kinds if set(nodes) <= differing.keys()), None):
            before, after = differing[next(iter(changed))]
            text = f"{fixed.what} is {before or 'not set'} on the hosts but {after or 'not set'} in the inventory"
            yield Refusal("fixed", f"{text}; it cannot be changed in place", fixed.hint)


def refuse_policies_in_part(changes: Collection[Change], only: Collection[str]) -> Iterator[Refusal]:
    """All nodes share the permission to read policies. One that lost it would enforce its last rules forever."""
    switched = any(change.component == POLICY_UNIT and change.action in {"start", "stop"} for change in changes)
    if only and switched and any(change.component == "cluster-addons" for change in changes):
        yield Refusal("only", "cluster_network_policy must change on all nodes at once", "Run it without --only.")


def refuse_issuers(snapshot: Snapshot, changes: Iterable[Change]) -> Iterator[Refusal]:
    """Refuse OIDC issuers that the API servers would not trust, but only if their configuration changes."""
    for node in sorted({change.node for change in changes if AUTHENTICATION in change.paths}):
        host = snapshot.nodes[node].host
        problems = issuer_problems(node, host.issuers if host else {})
        yield from (Refusal("issuer", one.text, one.hint, node) for one in problems if one.level == "fail")

"""Reasons why a running cluster cannot be adopted."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from shlex import quote

from cpkit.change.refusals import Refusal, format_refusals
from cpkit.errors import Refused, Unreachable
from cpkit.etcd.client import MemberRow
from cpkit.inventory.validators import is_address, is_member_url, node_name, parse_endpoint
from cpkit.layout.paths import PKI
from cpkit.pki.certificates import certificate_from_pem
from cpkit.snapshot.adoption import FoundCluster, FoundNode, Machine
from cpkit.text import join

SUPPORTED = (
    f"cpkit adopts kubeadm and Kubespray clusters whose control plane runs as static Pods, with keys in {PKI}. "
    "All objects except Events must be stored in one etcd cluster that uses TLS."
)
_HOST = re.compile(r"//(\[[^\]]+\]|[^:/,]+)")
# Component -> the flag that points to its CA, and the file that cpkit expects there.
_AUTHORITIES = {
    "kube-apiserver": ("client-ca-file", "ca.crt"),
    "etcd": ("trusted-ca-file", "etcd/ca.crt"),
}


def refuse(refusals: Sequence[Refusal]) -> None:
    """Raise all refusals at once, if there are any."""
    if refusals:
        lines = "\n  ".join(["the cluster cannot be adopted:", *format_refusals(refusals)])
        kind = Unreachable if all(refusal.unknown for refusal in refusals) else Refused
        raise kind(lines, hint="No inventory was written, and nothing was changed on any host.")


def refuse_machine(name: str, machine: Machine) -> Iterator[Refusal]:
    """Refuse a control-plane node that kubeadm did not set up, or that is not responding."""
    server = machine.process("kube-apiserver")

    def tool(text: str, hint: str = SUPPORTED) -> Refusal:
        return Refusal("tool", text, hint, name)

    certificate = certificate_from_pem(machine.certificate)
    if machine.tool:
        yield tool(f"the host belongs to a {machine.tool} cluster")
    elif machine.installed_by_cpkit:
        yield tool("the host belongs to a cpkit-managed cluster", "Use the inventory that installed it.")
    elif certificate and certificate.not_valid_after_utc < datetime.now(UTC):
        text = "the node's certificates have expired, so cpkit cannot query the cluster"
        hint = "Write a short inventory manually (see docs/adopt.md), then run: cpkit rotate-certs --recover-expired"
        yield Refusal("expired", text, hint, name)
    elif not server:
        hint = "Check that it is a control-plane node. If it is, run there: crictl ps -a; journalctl -u kubelet"
        yield tool("kube-apiserver is not running on this host", hint)
    elif (overrides := server.flag("etcd-servers-overrides")) and not keeps_events_apart(machine):
        yield tool(f"the API server uses a second etcd, which backups would not include: {overrides}")
    elif not any(map(is_member_url, machine.etcd_servers)):
        yield tool(f"the API server connects to etcd without TLS, or over IPv6: {server.flag('etcd-servers')}")
    elif not server.pod:
        yield tool("kube-apiserver runs as a service, not as a static Pod")
    elif elsewhere := list(_keys_elsewhere(machine)):
        yield tool(f"unsupported certificate directory: {join(elsewhere)}")
    else:
        yield from _refuse_silence(name, machine)


def keeps_events_apart(machine: Machine) -> bool:
    """Whether a second etcd stores only Events. A cluster can be restored without them."""
    server = machine.process("kube-apiserver")
    overrides = server.flag("etcd-servers-overrides") if server else ""
    return all(override.startswith("/events#") for override in overrides.split(","))


def _keys_elsewhere(machine: Machine) -> Iterator[str]:
    for component, (flag, file) in _AUTHORITIES.items():
        process = machine.process(component)
        if process and process.pod and (path := process.flag(flag)) not in {f"{PKI}/{file}", f"{machine.pki}/{file}"}:
            yield f"{component} has --{flag}={path}"


def _refuse_silence(name: str, machine: Machine) -> Iterator[Refusal]:
    hint = "Check that it is running and that no certificate has expired: crictl ps -a; kubeadm certs check-expiration"
    if machine.api_error:
        text = f"cannot query the API server with admin.conf: {machine.api_error}"
        yield Refusal("api", text, hint, name, unknown=True)
    if machine.member.error:
        yield Refusal("etcd", f"the etcd member is not responding: {machine.member.error}", hint, name, unknown=True)


def refuse_stranger(name: str, machine: Machine, addresses: Sequence[str], first: Machine) -> Iterator[Refusal]:
    """Refuse a host that is not the expected node, or that belongs to a different cluster than the first."""
    hint = "Pass this node's SSH address with an additional --host."
    if machine.address not in addresses:
        text = f"the host reached over SSH has the address {machine.address}, but the node has {join(addresses)}"
        yield Refusal("machine", text, hint, name)
    elif machine.authority.strip() != first.authority.strip():
        yield Refusal("machine", f"the CA in {PKI}/ca.crt differs from the first node's", hint, name)
    elif machine.member.cluster != first.member.cluster:
        text = f"the etcd member belongs to etcd cluster {machine.member.cluster}, not {first.member.cluster}"
        yield Refusal("machine", text, "Remove the node and join it again with kubeadm.", name)


def refuse_unmatched(cluster: FoundCluster, members: Sequence[MemberRow]) -> Iterator[Refusal]:
    """Refuse etcd members without a node, and control-plane nodes without an etcd member."""
    for row in members:
        if not any(_has(node, row) for node in cluster.nodes):
            text = f"no node has the address of etcd member {row.name or '(never started)'} ({join(row.hosts)})"
            hint = f"If its host is permanently lost, run on a control-plane node: etcdctl member remove {row.id}"
            yield Refusal("members", text, hint)
    for node in cluster.nodes:
        if node.control_plane and not any(_has(node, row) for row in members):
            text = f"control-plane node {node.name} ({join(node.addresses)}) has no etcd member"
            yield Refusal("members", text, f"If its host is permanently lost: kubectl delete node {quote(node.name)}")


def control_plane_of(cluster: FoundCluster, members: Sequence[MemberRow]) -> tuple[FoundNode, ...]:
    """Return the nodes that run an etcd member, regardless of their labels."""
    return tuple(node for node in cluster.nodes if any(_has(node, row) for row in members))


def external_members(machine: Machine, cluster: FoundCluster) -> dict[str, str]:
    """Return the names and URLs of an external etcd's members, or nothing if etcd is stacked."""
    etcd, rows = machine.process("etcd"), machine.member.members
    stacked = {node for node in cluster.nodes if node.control_plane} == {*control_plane_of(cluster, rows)}
    if (etcd and etcd.pod) or (machine.host_etcd and stacked and not any(refuse_unmatched(cluster, rows))):
        return {}
    members, taken = dict[str, str](), {node.name for node in cluster.nodes}
    for row in rows:
        slug = re.sub("[^a-z0-9]+", "-", row.name.lower()).strip("-")
        slug = slug if slug and slug not in {*taken, *members} else f"etcd-{row.id}"
        name = next((node.name for node in cluster.nodes if _has(node, row) and node.name not in members), slug)
        if urls := [*filter(is_member_url, row.client_urls)]:  # an unstarted member has none
            members[name] = min(urls, key=lambda url: url.startswith(("https://127.", "https://localhost:")))
    return dict(sorted(members.items()))


def _has(node: FoundNode, row: MemberRow) -> bool:
    return not {host.strip("[]") for host in row.hosts}.isdisjoint(node.addresses)


def refuse_addresses(cluster: FoundCluster, services: str, members: Sequence[MemberRow] = ()) -> Iterator[Refusal]:
    """Refuse names and addresses that are invalid in an inventory or for ssh. Kubelets report their own."""
    hint = "cpkit supports only IPv4 addresses. A dual-stack cluster can be adopted if IPv4 is its primary family."
    if services and not is_address(services.partition("/")[0]):
        yield Refusal("family", f"the primary Service CIDR is IPv6: {services}", hint)
    with_member = control_plane_of(cluster, members)
    for node in cluster.nodes:
        if node.system != "linux" and not node.control_plane and node not in with_member:
            continue  # it is left out of the inventory
        if not is_address(node.address):
            yield Refusal("family", f"the primary address is not IPv4: {node.address or 'none set'}", hint, node.name)
        try:
            node_name(node.name)
        except ValueError as error:
            yield Refusal("name", str(error), "Join the node again under another name, or remove it.")


def refuse_endpoint(endpoint: str) -> Iterator[Refusal]:
    """Refuse an endpoint that is not HOST or HOST:PORT."""
    try:
        parse_endpoint(endpoint)
    except ValueError as error:
        hint = "Check `server` in /etc/kubernetes/admin.conf and controlPlaneEndpoint in the kubeadm-config ConfigMap."
        yield Refusal("endpoint", f"the API endpoint is not valid: {error}", hint)


def refuse_external_etcd(name: str, machine: Machine, cluster: FoundCluster) -> Iterator[Refusal]:
    """Refuse an API server that also uses an etcd member outside the cluster's nodes."""
    known = {address for node in cluster.nodes for address in node.addresses} | {"127.0.0.1", "localhost", "::1"}
    server = machine.process("kube-apiserver")
    hosts = [host.strip("[]") for host in _HOST.findall(server.flag("etcd-servers") if server else "")]
    if others := sorted({*hosts} - known):
        yield Refusal("tool", f"the API server also uses an external etcd: {join(others)}", SUPPORTED, name)

"""Why a running cluster cannot be adopted."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from shlex import quote

from cpkit.change.refusals import Refusal, format_refusals
from cpkit.errors import Refused, Unreachable
from cpkit.etcd.client import MemberRow
from cpkit.inventory.validators import is_address, is_member_url, node_name, parse_endpoint
from cpkit.pki.certificates import certificate_from_pem
from cpkit.snapshot.adoption import FoundCluster, FoundNode, Machine
from cpkit.text import join

PKI = "/etc/kubernetes/pki"
SUPPORTED = (
    f"cpkit adopts clusters of kubeadm and kubespray, whose control plane is static Pods with keys in {PKI}, and whose "
    "objects, but for Events, are in one etcd that serves by TLS."
)
_HOST = re.compile(r"//(\[[^\]]+\]|[^:/,]+)")
# The flags that say where the keys are, and the files that cpkit reads.
_AUTHORITIES = {
    "kube-apiserver": ("client-ca-file", "ca.crt"),
    "etcd": ("trusted-ca-file", "etcd/ca.crt"),
}


def refuse(refusals: Sequence[Refusal]) -> None:
    """Raise all refusals at once, if there are any."""
    if refusals:
        lines = "\n  ".join(["the cluster cannot be adopted:", *format_refusals(refusals)])
        kind = Unreachable if all(each.unknown for each in refusals) else Refused
        raise kind(lines, hint="No inventory was written, and nothing was changed on any machine.")


def refuse_machine(name: str, machine: Machine) -> Iterator[Refusal]:
    """A control plane that something else than kubeadm runs, or that does not answer."""
    server = machine.process("kube-apiserver")

    def tool(text: str, hint: str = SUPPORTED) -> Refusal:
        return Refusal("tool", text, hint, name)

    certificate = certificate_from_pem(machine.certificate)
    if machine.tool:
        yield tool(f"it belongs to a cluster of {machine.tool}")
    elif machine.installed_by_cpkit:
        yield tool("it belongs to a cluster that cpkit has installed", "Use the inventory that installed it.")
    elif certificate and certificate.not_valid_after_utc < datetime.now(UTC):
        text = "its certificates have expired, so nothing tells what the cluster consists of"
        hint = "Write a short inventory by hand, as docs/adopt.md shows, and then: cpkit rotate-certs --recover-expired"
        yield Refusal("expired", text, hint, name)
    elif not server:
        hint = "Is it a control-plane node? If so, look there: crictl ps -a; journalctl -u kubelet"
        yield tool("no kube-apiserver runs on it", hint)
    elif (overrides := server.flag("etcd-servers-overrides")) and not keeps_events_apart(machine):
        yield tool(f"its API server uses a second etcd, which no backup would have: {overrides}")
    elif not any(map(is_member_url, machine.etcd_servers)):
        yield tool(f"its API server uses etcd without TLS, or by IPv6: {server.flag('etcd-servers')}")
    elif not server.pod:
        yield tool("kube-apiserver runs as a service, and not as a static Pod")
    elif elsewhere := list(_keys_elsewhere(machine)):
        yield tool(f"its keys are in another place: {join(elsewhere)}")
    else:
        yield from _refuse_silence(name, machine)


def keeps_events_apart(machine: Machine) -> bool:
    """Whether there is a second etcd for Events alone, without which a cluster can be restored."""
    server = machine.process("kube-apiserver")
    overrides = server.flag("etcd-servers-overrides") if server else ""
    return all(override.startswith("/events#") for override in overrides.split(","))


def _keys_elsewhere(machine: Machine) -> Iterator[str]:
    for component, (flag, file) in _AUTHORITIES.items():
        process = machine.process(component)
        if process and process.pod and (found := process.flag(flag)) not in {f"{PKI}/{file}", f"{machine.pki}/{file}"}:
            yield f"{component} has --{flag}={found}"


def _refuse_silence(name: str, machine: Machine) -> Iterator[Refusal]:
    look = "Does it run, or has a certificate expired? Look there: crictl ps -a; kubeadm certs check-expiration"
    if machine.api_error:
        text = f"its API server does not answer the administrator: {machine.api_error}"
        yield Refusal("api", text, look, name, unknown=True)
    if machine.member.error:
        yield Refusal("etcd", f"its etcd member does not answer: {machine.member.error}", look, name, unknown=True)


def refuse_stranger(name: str, machine: Machine, addresses: Sequence[str], first: Machine) -> Iterator[Refusal]:
    """A machine that is not the Node that it was taken for, or serves another cluster than the first."""
    hint = "Name the address where SSH reaches this Node, with another --host."
    if machine.address not in addresses:
        text = f"the machine that SSH reaches has the address {machine.address}, and not the Node's {join(addresses)}"
        yield Refusal("machine", text, hint, name)
    elif machine.authority.strip() != first.authority.strip():
        yield Refusal("machine", f"it has another CA in {PKI}/ca.crt than the first node", hint, name)
    elif machine.member.cluster != first.member.cluster:
        text = f"its etcd member serves cluster {machine.member.cluster}, and not {first.member.cluster}"
        yield Refusal("machine", text, "Take it out of the cluster and join it again, by kubeadm.", name)


def refuse_unmatched(cluster: FoundCluster, members: Sequence[MemberRow]) -> Iterator[Refusal]:
    """Members of etcd without a Node, and control-plane nodes without a member."""
    for row in members:
        if not any(_has(node, row) for node in cluster.nodes):
            text = f"no Node has the address of etcd member {row.name or '(never started)'}, {join(row.hosts)}"
            hint = f"If its machine is gone for good, on a control-plane node: etcdctl member remove {row.id}"
            yield Refusal("members", text, hint)
    for node in cluster.nodes:
        if node.control_plane and not any(_has(node, row) for row in members):
            text = f"the control-plane node {node.name}, {join(node.addresses)}, has no etcd member"
            yield Refusal("members", text, f"If its machine is gone for good: kubectl delete node {quote(node.name)}")


def control_plane_of(cluster: FoundCluster, members: Sequence[MemberRow]) -> tuple[FoundNode, ...]:
    """The Nodes that have a member of etcd, whatever their labels say."""
    return tuple(node for node in cluster.nodes if any(_has(node, row) for row in members))


def external_members(machine: Machine, cluster: FoundCluster) -> dict[str, str]:
    """The names and URLs of the members, unless kubeadm or kubespray has put one on each control-plane node alone."""
    etcd, rows = machine.process("etcd"), machine.member.members
    stacked = {node for node in cluster.nodes if node.control_plane} == {*control_plane_of(cluster, rows)}
    if (etcd and etcd.pod) or (machine.host_etcd and stacked and not any(refuse_unmatched(cluster, rows))):
        return {}
    found, taken = dict[str, str](), {node.name for node in cluster.nodes}
    for row in rows:
        own = re.sub("[^a-z0-9]+", "-", row.name.lower()).strip("-")
        own = own if own and own not in {*taken, *found} else f"etcd-{row.id}"
        name = next((node.name for node in cluster.nodes if _has(node, row) and node.name not in found), own)
        if urls := [*filter(is_member_url, row.client_urls)]:  # one that has never started has none
            found[name] = min(urls, key=lambda url: url.startswith(("https://127.", "https://localhost:")))
    return dict(sorted(found.items()))


def _has(node: FoundNode, row: MemberRow) -> bool:
    return not {host.strip("[]") for host in row.hosts}.isdisjoint(node.addresses)


def refuse_addresses(cluster: FoundCluster, services: str, members: Sequence[MemberRow] = ()) -> Iterator[Refusal]:
    """Names and addresses that cannot go into an inventory or to ssh. A kubelet reports its own, and its OS."""
    hint = "An inventory holds IPv4 addresses. A cluster with both families can be adopted if IPv4 comes first."
    if services and not is_address(services.partition("/")[0]):
        yield Refusal("family", f"its Services have IPv6 addresses first: {services}", hint)
    with_member = control_plane_of(cluster, members)
    for node in cluster.nodes:
        if node.system != "linux" and not node.control_plane and node not in with_member:
            continue  # it is left out of the inventory
        if not is_address(node.address):
            yield Refusal("family", f"its first address is not IPv4: {node.address or 'it has none'}", hint, node.name)
        try:
            node_name(node.name)
        except ValueError as error:
            yield Refusal("name", str(error), "Join the node again under another name, or remove it.")


def refuse_endpoint(endpoint: str) -> Iterator[Refusal]:
    """An endpoint that is not HOST or HOST:PORT."""
    try:
        parse_endpoint(endpoint)
    except ValueError as error:
        hint = "Check `server` in /etc/kubernetes/admin.conf and controlPlaneEndpoint in the kubeadm-config ConfigMap."
        yield Refusal("endpoint", f"its endpoint is not valid: {error}", hint)


def refuse_external_etcd(name: str, machine: Machine, cluster: FoundCluster) -> Iterator[Refusal]:
    """An API server that also uses an etcd on a machine that is no Node."""
    known = {address for node in cluster.nodes for address in node.addresses} | {"127.0.0.1", "localhost", "::1"}
    server = machine.process("kube-apiserver")
    hosts = [host.strip("[]") for host in _HOST.findall(server.flag("etcd-servers") if server else "")]
    if others := sorted({*hosts} - known):
        yield Refusal("tool", f"its API server also uses an external etcd: {join(others)}", SUPPORTED, name)

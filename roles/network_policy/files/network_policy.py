"""Enforce NetworkPolicies for the Pods of this node: network_policy.py SERVER NODE.

Each Pod has a link of its own, so all that it sends to others and gets from them is forwarded by this kernel, after
kube-proxy has replaced the address of a Service. What is between a Pod and its own node is not, and stays allowed, as
Kubernetes wants it. The table is replaced in one transaction, and stays as it is while the API does not answer.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

Object = dict[str, Any]
Span = tuple[int, int]  # the first and the last address

TABLE = "ip cpkit-policy"
EVERYWHERE = [(0, 2**32 - 1)]
# Of each direction: which address of a packet is the Pod's, and the field with the others.
DIRECTIONS = {"Ingress": ("daddr", "from"), "Egress": ("saddr", "to")}
PKI = "/etc/kubernetes/pki"
RESULTS = Path("/var/lib/cni/results")  # of the plugins, for each sandbox
TROUBLE = Path("/run/cpkit-policy")  # has a file for each watch that fails, which cpkit health reads
FIRST_RULES = 20.0  # seconds that the kubelet waits for them
KEEPALIVE = {socket.TCP_KEEPIDLE: 5, socket.TCP_KEEPINTVL: 2, socket.TCP_KEEPCNT: 3}  # an API server may vanish


# What the rules are


@dataclass(frozen=True)
class Pod:
    namespace: str
    labels: dict[str, str]
    node: str
    address: int
    ports: frozenset[tuple[str, str, int]]  # name, protocol and number
    uid: str


@dataclass(frozen=True)
class Cluster:
    namespaces: dict[str, dict[str, str]]  # their labels
    pods: dict[str, list[Pod]]  # by namespace


def matches(selector: Object, labels: dict[str, str]) -> bool:
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        (labels.get(each["key"]) in each["values"] if each.get("values") else each["key"] in labels)
        == (each["operator"] in {"In", "Exists"})
        for each in selector.get("matchExpressions", ())
    )


def span_of(network: str) -> Span:
    """The addresses of an IPv4 network. The API has taken some with leading zeros, or with bits after the prefix."""
    address, _, prefix = network.partition("/")
    number, size = int.from_bytes(bytes(map(int, address.split("."))), "big"), 1 << (32 - int(prefix or 32))
    return number // size * size, number // size * size + size - 1


def block_spans(block: Object) -> Iterator[Span]:
    if ":" in block["cidr"]:
        return
    first, last = span_of(block["cidr"])
    for begin, end in sorted(span_of(each) for each in block.get("except", ()) if ":" not in each):
        if first < begin:
            yield first, min(begin - 1, last)
        first = max(first, end + 1)
    if first <= last:
        yield first, last


def peer_spans(cluster: Cluster, namespace: str, peer: Object) -> Iterable[Span]:
    if "ipBlock" in peer:
        return block_spans(peer["ipBlock"])
    names = [namespace]
    if "namespaceSelector" in peer:
        names = [name for name, labels in cluster.namespaces.items() if matches(peer["namespaceSelector"], labels)]
    pods = (pod for name in names for pod in cluster.pods.get(name, ()))
    return spans(pod for pod in pods if matches(peer.get("podSelector", {}), pod.labels))


def spans(pods: Iterable[Pod]) -> list[Span]:
    return [(pod.address, pod.address) for pod in pods if pod.address]


def as_set(parts: Iterable[Span]) -> str:
    """Addresses as nft takes them, which is without overlaps."""
    merged: list[Span] = []
    for first, last in sorted(parts):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return "{ " + ", ".join("-".join(str(IPv4Address(end)) for end in dict.fromkeys(each)) for each in merged) + " }"


def allowed(sources: list[Span], targets: list[Span], ports: list[Object], pods: Iterable[Pod]) -> Iterator[str]:
    """The packets that a rule lets through; a port with a name is what each of `pods` among the targets calls so."""
    named = {(port["port"], port["protocol"]) for port in ports if isinstance(port.get("port"), str)}
    found: dict[str, list[Span]] = {} if ports else {"": targets}
    for port in ports:
        if not isinstance(first := port.get("port", 0), str):
            numbers = "-".join(map(str, dict.fromkeys((first, port.get("endPort", first or 65535)))))
            found[f"{port['protocol'].lower()} dport {numbers}"] = list(targets)
    for pod in pods if named else ():
        for name, protocol, number in pod.ports:
            if (name, protocol) in named and any(first <= pod.address <= last for first, last in targets):
                found.setdefault(f"{protocol.lower()} dport {number}", []).extend(spans([pod]))
    for port_text, where in sorted(found.items()):
        if sources and where:
            yield f"ip saddr {as_set(sources)} ip daddr {as_set(where)} {port_text}".strip()


def policy_rules(cluster: Cluster, name: str, spec: Object, pods: list[Pod], direction: str) -> Iterator[str]:
    """What a policy lets through in one direction, for those of its Pods that are here."""
    others = DIRECTIONS[direction][1]
    for rule in spec.get(direction.lower(), ()):
        peers = [each for peer in rule.get(others, ()) for each in peer_spans(cluster, pods[0].namespace, peer)]
        peers, ports = peers if rule.get(others) else EVERYWHERE, rule.get("ports", [])
        if direction == "Ingress":
            packets = allowed(peers, spans(pods), ports, pods)
        else:
            packets = allowed(spans(pods), peers, ports, (pod for each in cluster.pods.values() for pod in each))
        yield from (f'{each} accept comment "{name[:120]}"' for each in packets)


def chain(cluster: Cluster, policies: dict[str, Object], node: str, pod_range: str, direction: str) -> Iterator[str]:
    """The chain of one direction; none if no Pod here is isolated in it."""
    local = {name: [pod for pod in pods if pod.node == node] for name, pods in cluster.pods.items()}
    selected = {
        name: [pod for pod in local.get(name.partition("/")[0], ()) if matches(spec.get("podSelector", {}), pod.labels)]
        for name, spec in sorted(policies.items())
        if direction in spec["policyTypes"]
    }
    if not any(selected.values()):
        return
    side, known = DIRECTIONS[direction][0], sorted({*spans(pod for pods in local.values() for pod in pods)})
    yield f"chain {direction.lower()} {{"
    yield "type filter hook forward priority filter;"
    yield "ct state established,related accept"
    if known:  # a Pod may reach itself through a Service
        pairs = ", ".join(f"{IPv4Address(each)} . {IPv4Address(each)}" for each, _ in known)
        yield f"ip saddr . ip daddr {{ {pairs} }} accept"
    if pod_range:  # a Pod whose address is not known yet may be an isolated one
        yield f"ip {side} {pod_range} {f'ip {side} != {as_set(known)}' if known else ''} counter drop"
    for name, pods in selected.items():
        yield from policy_rules(cluster, name, policies[name], pods, direction) if pods else ()
    if isolated := spans(pod for pods in selected.values() for pod in pods):
        yield f"ip {side} {as_set(isolated)} counter drop"
    yield "}"


def table(cluster: Cluster, policies: dict[str, Object], node: str, pod_range: str) -> str:
    """The commands that replace the table. Each direction has a chain, as a packet must pass both."""
    chains = (line for direction in DIRECTIONS for line in chain(cluster, policies, node, pod_range, direction))
    return "\n".join([f"table {TABLE}", f"delete table {TABLE}", f"table {TABLE} {{", *chains, "}", ""])


# What the API and the runtime have


def pod_of(item: Object) -> Pod | None:
    """A Pod that has a network of its own; its address is 0 until the API knows it."""
    spec = item["spec"]
    if spec.get("hostNetwork") or not spec.get("nodeName"):
        return None
    ports = (port for each in (*spec["containers"], *spec.get("initContainers", ())) for port in each.get("ports", ()))
    address = item["status"].get("podIP", "")
    return Pod(
        item["metadata"]["namespace"],
        item["metadata"].get("labels", {}),
        spec["nodeName"],
        span_of(address)[0] if address and ":" not in address else 0,
        frozenset((port["name"], port["protocol"], port["containerPort"]) for port in ports if "name" in port),
        item["metadata"]["uid"],
    )


class Addresses(threading.Thread):
    """The addresses that the runtime has given here, by the UID of the Pod.

    The API has them only once all containers and their hooks have started, which may need the network.
    """

    def __init__(self, folder: Path = RESULTS) -> None:
        super().__init__(daemon=True)
        self.folder = folder
        self.files: dict[str, tuple[str, int]] = {}  # in the order in which they came
        self.read()

    def read(self) -> None:
        there = {*self.folder.glob("*-eth0")}
        files = {name: value for name, value in self.files.items() if self.folder / name in there}
        with suppress(OSError):  # one has just gone
            for path in sorted((each for each in there if each.name not in files), key=os.path.getmtime):
                with suppress(ValueError, LookupError):  # it is being written, or of no Pod
                    result = json.loads(path.read_text())
                    address = IPv4Interface(result["result"]["ips"][0]["address"]).ip
                    files[path.name] = dict(result["cniArgs"])["K8S_POD_UID"], int(address)
        if files != self.files:
            self.files = files
            Watch.changed.set()

    def run(self) -> None:
        while True:
            time.sleep(0.2)
            self.read()


class Expired(Exception):
    """A watch cannot go on from where it was."""


class Watch(threading.Thread):
    """What is needed of all objects of a kind, by namespace and name; None until they were listed."""

    changed = threading.Event()

    def __init__(self, server: str, path: str, needed: Callable[[Object], Any], fields: str = "") -> None:
        super().__init__(daemon=True)
        self.server, self.path, self.needed, self.fields = server, path, needed, fields
        self.objects: dict[str, Any] | None = None
        self.version, self.trouble = "", TROUBLE / path.rpartition("/")[2]
        self.start()

    def run(self) -> None:
        try:
            while True:
                try:
                    self.follow() if self.version else self.list()
                except Expired:
                    self.version = ""
                    time.sleep(1)
                except (OSError, HTTPException, json.JSONDecodeError) as error:
                    if not self.trouble.exists():
                        print(f"{self.path}: {error}", flush=True)
                    self.trouble.write_text(f"{self.trouble.name}: {error}")
                    time.sleep(1)
        finally:  # rules that no longer follow the cluster must not go unnoticed
            sys.excepthook(*sys.exc_info())
            os._exit(1)

    @contextmanager
    def get(self, **query: object) -> Iterator[HTTPResponse]:
        context = ssl.create_default_context(cafile=f"{PKI}/ca.crt")  # anew, as these files are renewed
        context.load_cert_chain(f"{PKI}/kubelet.crt", f"{PKI}/kubelet.key")
        with closing(HTTPSConnection(self.server, timeout=10, context=context)) as connection:
            connection.connect()
            connection.sock.settimeout(330)
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in KEEPALIVE.items():
                connection.sock.setsockopt(socket.IPPROTO_TCP, option, value)
            connection.request("GET", f"{self.path}?{urlencode({'fieldSelector': self.fields, **query})}")
            answer = connection.getresponse()
            if answer.status != 200:
                raise (Expired if answer.status in {410, 504} else OSError)(f"HTTP {answer.status}")
            self.trouble.unlink(missing_ok=True)
            yield answer

    def list(self) -> None:
        objects, more = {}, None
        while more != "":
            with self.get(limit=500, **{"continue": more or ""}) as answer:
                page = json.load(answer)
            objects.update({self.name_of(item): self.needed(item) for item in page["items"]})
            more = page["metadata"].get("continue", "")
        self.objects, self.version = objects, page["metadata"]["resourceVersion"]
        self.changed.set()

    def follow(self) -> None:
        objects = self.objects if self.objects is not None else {}
        with self.get(watch=1, resourceVersion=self.version, allowWatchBookmarks=1, timeoutSeconds=300) as answer:
            for event in map(json.loads, answer):
                if event["type"] == "ERROR":
                    raise Expired(event["object"].get("message", ""))
                self.version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] == "BOOKMARK":
                    continue
                name, value = self.name_of(event["object"]), self.needed(event["object"])
                if event["type"] == "DELETED":
                    objects.pop(name, None)
                elif objects.get(name) == value:
                    continue
                else:
                    objects[name] = value
                self.changed.set()

    @staticmethod
    def name_of(item: Object) -> str:
        return f"{item['metadata'].get('namespace', '')}/{item['metadata']['name']}".lstrip("/")


def wanted_tables(server: str, node: str) -> Iterator[str]:
    """The table after each change. In a cluster without policies, nothing else is watched."""
    watches = [Watch(server, "/apis/networking.k8s.io/v1/networkpolicies", lambda item: item["spec"])]
    addresses = Addresses()
    while Watch.changed.wait():
        Watch.changed.clear()
        if watches[0].objects and len(watches) == 1:
            named, running = f"metadata.name={node}", "status.phase!=Succeeded,status.phase!=Failed"
            addresses.read()
            addresses.start()
            watches += [
                Watch(server, "/api/v1/namespaces", lambda item: item["metadata"].get("labels", {})),
                Watch(server, "/api/v1/nodes", lambda item: item["spec"].get("podCIDR", ""), named),
                Watch(server, "/api/v1/pods", pod_of, running),
            ]
        if all(each.objects is not None for each in watches):
            began = time.monotonic()
            policies, namespaces, nodes, pods = [*(dict(each.objects or {}) for each in watches), {}, {}, {}][:4]
            cluster, given = Cluster(namespaces, {}), dict(addresses.files.values())
            for pod in filter(None, pods.values()):
                now = replace(pod, address=given[pod.uid]) if pod.uid in given else pod
                cluster.pods.setdefault(pod.namespace, []).append(now)
            yield table(cluster, policies, node, nodes.get(node, ""))
            time.sleep(min(2.0, 4 * (time.monotonic() - began)))  # busy clusters get a fifth of a processor


def tell_ready() -> None:
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", address.replace("@", "\0", 1) if address[0] == "@" else address)


def main() -> None:
    patience, written = threading.Timer(FIRST_RULES, tell_ready), ""
    patience.daemon = True
    patience.start()
    for text in wanted_tables(*sys.argv[1:]):
        if text != written:
            subprocess.run(["nft", "--file", "-"], input=text, text=True, check=True)
        if not written:
            print("enforcing NetworkPolicies", flush=True)
            tell_ready()
        written = text


if __name__ == "__main__":
    main()

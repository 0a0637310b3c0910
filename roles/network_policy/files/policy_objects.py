"""Reduce API objects to what the NetworkPolicy controller needs, and decide which Pod owns an address."""

from __future__ import annotations

import json
import re
import sys
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

Object = dict[str, Any]
Span = tuple[int, int]  # the first and the last address or port

# Older API servers accept leading zeros, and bits after the prefix.
CIDR = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})\.(\d{1,9})(?:/(\d{1,9}))?", re.ASCII)
LARGEST_SELECTOR = 64 << 10  # bytes of JSON


class Pod(NamedTuple):  # a tuple, because a large cluster has 100,000 of them
    namespace: str
    labels: dict[str, str]
    node: str
    address: int  # 0 while it is unknown
    ports: tuple[tuple[str, str, int], ...]  # name, protocol and number
    uid: str
    static: bool  # the runtime knows a static Pod under another UID
    rank: tuple[bool, str]  # if two Pods report the same address, the higher rank owns it


class Policy(NamedTuple):
    """A NetworkPolicy. It stays serialized until needed, because parsed JSON takes ten times the memory."""

    directions: tuple[str, ...]
    selector: str | None  # None if it is larger than LARGEST_SELECTOR
    size: int  # of the spec, in bytes of JSON
    compressed: bytes

    def spec(self) -> Object:
        spec: Object = json.loads(zlib.decompress(self.compressed))
        return spec


def parse_cidr(cidr: str) -> Span:
    match = CIDR.fullmatch(cidr)
    *octets, prefix = map(int, match.groups("32")) if match else (0, 33)
    if prefix > 32 or max(octets) > 255:
        raise ValueError(f"invalid CIDR {cidr[:40]!r}")
    size = 1 << (32 - prefix)
    first = int.from_bytes(bytes(octets), "big") // size * size
    return first, first + size - 1


def parse_address(address: str) -> int:
    """An IPv4 address as a number, or 0 for anything else."""
    try:
        return parse_cidr(address)[0]
    except ValueError:
        return 0


def to_json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def policy_of(item: Object) -> Policy:
    spec = item.get("spec") or {}
    types = spec.get("policyTypes") or ["Ingress", "Egress" if spec.get("egress") else ""]
    directions = tuple(direction for direction in ("ingress", "egress") if direction.title() in types)
    selector, text = to_json(spec.get("podSelector") or {}), to_json(spec).encode()
    return Policy(directions, selector if len(selector) <= LARGEST_SELECTOR else None, len(text), zlib.compress(text))


def labels_of(item: Object) -> dict[str, str]:
    return {sys.intern(key): sys.intern(value) for key, value in (item["metadata"].get("labels") or {}).items()}


def pod_cidr_of(item: Object) -> Span | None:
    try:
        return parse_cidr(item["spec"].get("podCIDR", ""))
    except ValueError:
        return None


def pod_of(item: Object) -> Pod | None:
    """A scheduled Pod with its own network namespace, or None."""
    metadata, spec = item["metadata"], item["spec"]
    if spec.get("hostNetwork") or not spec.get("nodeName"):
        return None
    containers = (*spec["containers"], *spec.get("initContainers", ()))
    ports = (port for container in containers for port in container.get("ports", ()) if "name" in port)
    return Pod(
        sys.intern(metadata["namespace"]),
        labels_of(item),
        sys.intern(spec["nodeName"]),
        parse_address(item.get("status", {}).get("podIP", "")),
        tuple((sys.intern(port["name"]), sys.intern(port["protocol"]), port["containerPort"]) for port in ports),
        metadata["uid"],
        "kubernetes.io/config.mirror" in metadata.get("annotations", ()),
        ("deletionTimestamp" not in metadata, metadata.get("creationTimestamp", "")),
    )


class Sandboxes:
    """The addresses that the container runtime has assigned on this node.

    The API reports an address only after the Pod's containers and hooks have started, which may need the network.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.results: dict[Path, tuple[str, int]] = {}  # the Pod's UID and address, oldest first

    def refresh(self) -> bool:
        """Read new CNI results, and return whether anything changed."""
        before, paths = self.results, {*self.directory.glob("*-eth0")}
        self.results = {path: result for path, result in before.items() if path in paths}
        with suppress(OSError):  # a file was just deleted
            for path in sorted(paths - before.keys(), key=lambda path: path.stat().st_mtime_ns):
                with suppress(ValueError, LookupError, TypeError):  # it is being written, or is not a Pod's
                    result = json.loads(path.read_text())
                    address = parse_address(result["result"]["ips"][0]["address"].partition("/")[0])
                    self.results[path] = dict(result["cniArgs"])["K8S_POD_UID"], address
        return self.results != before


def assign_addresses(pods: Iterable[Pod], sandboxes: Iterable[tuple[str, int]]) -> list[Pod]:
    """Give each address to one Pod, so that a reused address does not inherit the previous Pod's permissions."""
    assigned = list(sandboxes)
    addresses, owners = dict(assigned), {address: uid for uid, address in assigned}
    result: list[Pod] = []
    claims: dict[int, int] = {}
    for pod in pods:
        address = addresses.get(pod.uid, pod.address)
        if address in owners and owners[address] != pod.uid and not pod.static:
            address = 0
        elif address in claims:
            rival = result[claims[address]]
            if owners.get(address) == pod.uid or (owners.get(address) != rival.uid and pod.rank > rival.rank):
                result[claims[address]] = rival._replace(address=0)
            else:
                address = 0
        if address:
            claims[address] = len(result)
        result.append(pod if address == pod.address else pod._replace(address=address))
    return result

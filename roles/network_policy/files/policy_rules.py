"""Compile NetworkPolicies into the nftables rules of one node.

Each distinct set of addresses or ports is defined once. All work is charged to a budget. A policy that is invalid or
exceeds the budget is rejected: it still isolates its Pods, and allows nothing.
"""

from __future__ import annotations

import json
import math
import re
import socket
from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from policy_objects import LARGEST_SELECTOR, parse_cidr, to_json

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from policy_objects import Object, Pod, Policy, Span

# A unit of cost is roughly a microsecond of CPU time, here or in nft. Counting instead of timing keeps the result
# the same on a busy node.
NODE_BUDGET, POLICY_BUDGET = 3_000_000, 1_500_000
ELEMENT_COST, RULE_COST, SET_COST = 15, 150, 500
ROUNDS = 10
SMALL_PEER = 32  # address ranges; larger peers keep their own set, which other rules can share
PROTOCOLS = {"TCP": "tcp", "UDP": "udp", "SCTP": "sctp"}
# For each direction: the isolated Pod's address, the peer's address, and the field that lists the peers.
DIRECTIONS = {"ingress": ("daddr", "saddr", "from"), "egress": ("saddr", "daddr", "to")}
INVALID = (ValueError, TypeError, LookupError, AttributeError)


class Ruleset(NamedTuple):
    text: str
    rejected: dict[str, str]  # the reason, by the policy's namespace/name


class OverBudget(Exception):
    """A policy needs more than it may spend."""


@dataclass
class Budget:
    spent: int = 0
    limit: float = math.inf

    def charge(self, cost: int, ahead: int = 0) -> None:
        """Spend `cost`, unless that leaves too little for the cost that is known to lie `ahead`."""
        if self.spent + cost + ahead > self.limit:
            raise OverBudget
        self.spent += cost


class LabelIndex:
    """Evaluates label selectors against a list of objects, which it identifies by position."""

    def __init__(self, labels: list[dict[str, str]], budget: Budget) -> None:
        self.labels, self.budget = labels, budget

    @cached_property
    def index(self) -> dict[str, dict[str, list[int]]]:
        index: dict[str, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        for position, labels in enumerate(self.labels):
            for key, value in labels.items():
                index[key][value].append(position)
        return index

    def select(self, selector: Object, candidates: set[int]) -> set[int]:
        terms = [(key, "In", [value]) for key, value in (selector.get("matchLabels") or {}).items()]
        terms += [
            (term["key"], term["operator"], term.get("values")) for term in selector.get("matchExpressions") or ()
        ]
        for key, operator, values in terms:
            if operator not in {"In", "NotIn", "Exists", "DoesNotExist"}:
                raise ValueError(f"invalid selector operator {str(operator)[:40]!r}")
            matching = self._labeled(key, set(values) if operator in {"In", "NotIn"} else None, candidates)
            if operator in {"NotIn", "DoesNotExist"}:
                self.budget.charge(len(candidates) // 8)
                matching = candidates - matching
            candidates = matching
        return candidates

    def _labeled(self, key: str, values: set[str] | None, candidates: set[int]) -> set[int]:
        """The candidates that have a label with one of these values, or with any value."""
        if values is not None and len(candidates) > 256:  # scanning a few candidates is faster than the index
            groups = [self.index.get(key, {}).get(value, ()) for value in values]
            self.budget.charge(2 + len(groups) + sum(map(len, groups)) // 8)
            return {position for group in groups for position in group if position in candidates}
        self.budget.charge(2 + len(candidates) // 8)
        labeled = (position for position in candidates if key in self.labels[position])
        return {position for position in labeled if values is None or self.labels[position][key] in values}


def merge(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Sort ranges and join those that touch, because nft refuses overlaps."""
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return tuple(merged)


def block_spans(block: Object) -> Iterator[Span]:
    if ":" in block["cidr"]:
        return
    first, last = parse_cidr(block["cidr"])
    for begin, end in sorted(parse_cidr(cidr) for cidr in block.get("except") or () if ":" not in cidr):
        if first < begin and first <= last:
            yield first, min(begin - 1, last)
        first = max(first, end + 1)
    if first <= last:
        yield first, last


def port_span(port: Object) -> Span:
    first = port.get("port") or 0
    last = port.get("endPort") or first or 65535
    if not (type(first) is type(last) is int and 0 <= first <= last <= 65535):
        raise ValueError(f"invalid port range {f'{first}-{last}'[:40]!r}")
    return first, last


def format_address(address: int) -> str:
    return socket.inet_ntoa(address.to_bytes(4, "big"))


def format_span(span: Span, format_end: Callable[[int], str] = format_address) -> str:
    return "-".join(map(format_end, dict.fromkeys(span)))


# For each kind of set: its nft declaration, and how an element is written.
SET_KINDS: dict[str, tuple[str, Callable[[Span], str]]] = {
    "addresses": ("type ipv4_addr; flags interval", format_span),
    "ports": ("type inet_service; flags interval", lambda span: format_span(span, str)),
    "endpoints": ("type ipv4_addr . inet_service", lambda pair: f"{format_address(pair[0])} . {pair[1]}"),
}


@dataclass(frozen=True, eq=False)
class SharedSet:
    """Address ranges, port ranges, or pairs of address and port. Equal sets are the same object."""

    kind: str
    elements: tuple[Span, ...]

    @property
    def inline(self) -> bool:
        return len(self.elements) == 1 and self.kind != "endpoints"


Match = tuple[str, SharedSet]  # such as "ip saddr" and the set that must contain it
Rule = tuple[Match, ...]


class Compiler:
    """Turns the rules of policies into matches on shared sets."""

    def __init__(self, namespaces: dict[str, dict[str, str]], pods: list[Pod]) -> None:
        self.pods, self.budget = pods, Budget()
        self.namespaces = list(namespaces)
        self.namespace_labels = LabelIndex(list(namespaces.values()), self.budget)
        self.pod_labels = LabelIndex([pod.labels for pod in pods], self.budget)
        self.by_namespace: dict[str, set[int]] = defaultdict(set)
        for position, pod in enumerate(pods):
            self.by_namespace[pod.namespace].add(position)
        self.sets: dict[tuple[str, tuple[Span, ...]], SharedSet] = {}
        self.paid: set[SharedSet] = set()
        self.scopes: dict[str, set[int]] = {}
        self.peers: dict[tuple[str, str], SharedSet] = {}
        self.endpoints: dict[tuple[SharedSet, str, frozenset[str]], SharedSet] = {}

    def shared(self, kind: str, elements: tuple[Span, ...]) -> SharedSet:
        return self.sets.setdefault((kind, elements), SharedSet(kind, elements))

    def addresses(self, pods: Iterable[int]) -> SharedSet:
        addresses = (self.pods[position].address for position in pods)
        return self.shared("addresses", merge((address, address) for address in addresses if address))

    def rules(self, namespace: str, policy: Policy, targets: SharedSet) -> dict[str, list[Rule]]:
        """What a policy allows for its Pods on this node, by direction."""
        self.budget.charge(10 + policy.size // 16)
        spec = policy.spec()
        allowed: dict[str, list[Rule]] = {direction: [] for direction in policy.directions}
        for direction, rules in allowed.items():
            own_side, peer_side, field = DIRECTIONS[direction]
            for rule in spec.get(direction) or ():
                numbered, named = self._ports(rule.get("ports") or ())
                for peers in self._peer_sets(namespace, rule.get(field) or ()):
                    servers = targets if direction == "ingress" else peers
                    ends: Rule = (f"ip {own_side}", targets), (f"ip {peer_side}", peers)
                    ports = [*numbered, *(self._named_ports(servers, *item) for item in named.items())]
                    for matches in [(*ends, port) for port in ports] or [ends]:
                        self.budget.charge(20, ahead=RULE_COST * len(rules))
                        if all(shared.elements for _, shared in matches):
                            rules.append(matches)
        self._charge_for_loading([rule for rules in allowed.values() for rule in rules])
        return allowed

    def _charge_for_loading(self, rules: list[Rule]) -> None:
        new = {shared for rule in rules for _, shared in rule if not shared.inline and shared not in self.paid}
        self.budget.charge(RULE_COST * len(rules) + sum(SET_COST + ELEMENT_COST * len(item.elements) for item in new))
        self.paid |= new

    def _ports(self, ports: Iterable[Object]) -> tuple[list[Match], dict[str, frozenset[str]]]:
        """One match for the port numbers of each protocol, and the port names of each protocol."""
        numbers, names = defaultdict(list), defaultdict(set)
        for port in ports:
            self.budget.charge(2)
            protocol = port.get("protocol") or "TCP"
            if protocol not in PROTOCOLS:
                raise ValueError(f"invalid protocol {str(protocol)[:40]!r}")
            if isinstance(port.get("port"), str):
                names[protocol].add(port["port"])
            else:
                numbers[protocol].append(port_span(port))
        matches = [(f"{PROTOCOLS[key]} dport", self.shared("ports", merge(spans))) for key, spans in numbers.items()]
        return matches, {protocol: frozenset(group) for protocol, group in names.items()}

    @cached_property
    def _by_port_name(self) -> dict[tuple[str, str], list[Span]]:
        index = defaultdict(list)
        for pod in self.pods:
            for name, protocol, number in pod.ports if pod.address else ():
                index[name, protocol].append((pod.address, number))
        return {key: sorted(endpoints) for key, endpoints in index.items()}

    def _named_ports(self, servers: SharedSet, protocol: str, names: frozenset[str]) -> Match:
        """Match the ports that the Pods among `servers` declare under these names."""
        self.budget.charge(2)
        key = servers, protocol, names
        if key not in self.endpoints:
            endpoints: set[Span] = set()
            for name in names:
                declared = self._by_port_name.get((name, protocol), [])
                self.budget.charge(1 + len(servers.elements) if declared else 1)
                for first, last in servers.elements if declared else ():
                    start, stop = bisect_left(declared, (first, 0)), bisect_left(declared, (last + 1, 0))
                    self.budget.charge(stop - start)
                    endpoints.update(declared[start:stop])
            self.endpoints[key] = self.shared("endpoints", tuple(sorted(endpoints)))
        return f"ip daddr . {PROTOCOLS[protocol]} dport", self.endpoints[key]

    def _peer_sets(self, namespace: str, peers: Iterable[Object]) -> list[SharedSet]:
        small: list[Span] = [] if peers else [(0, 2**32 - 1)]
        large = []
        for peer in peers:
            if peer.get("ipBlock") is not None:
                self.budget.charge(5 * (1 + len(peer["ipBlock"].get("except") or ())))
                small += block_spans(peer["ipBlock"])
            elif len((selected := self._selected_peers(namespace, peer)).elements) > SMALL_PEER:
                large.append(selected)
            else:
                self.budget.charge(len(selected.elements))
                small += selected.elements
        return [*dict.fromkeys(large), self.shared("addresses", merge(small))]

    def _selected_peers(self, namespace: str, peer: Object) -> SharedSet:
        self.budget.charge(10)
        namespaces, pods = peer.get("namespaceSelector"), peer.get("podSelector")
        if namespaces is None and pods is None:
            raise ValueError("a peer has no podSelector, namespaceSelector or ipBlock")
        key = namespace if namespaces is None else "", to_json(peer)
        if key not in self.peers:
            scope = self.by_namespace[namespace] if namespaces is None else self._pods_of_namespaces(namespaces)
            selected = self.pod_labels.select(pods or {}, scope)
            self.budget.charge(len(selected))
            self.peers[key] = self.addresses(selected)
        return self.peers[key]

    def _pods_of_namespaces(self, selector: Object) -> set[int]:
        key = to_json(selector)
        if key not in self.scopes:
            self.budget.charge(len(self.namespaces) // 32)
            selected = self.namespace_labels.select(selector, set(range(len(self.namespaces))))
            groups = [self.by_namespace[self.namespaces[position]] for position in selected]
            self.budget.charge(len(groups) + sum(map(len, groups)) // 2)  # mostly for the memory
            self.scopes[key] = set().union(*groups)
        return self.scopes[key]


def select_targets(
    compiler: Compiler, policies: dict[str, Policy], local: set[int]
) -> tuple[dict[str, set[int]], dict[str, str]]:
    """The local Pods that each policy selects, and the policies whose podSelector is unusable."""
    targets, rejected = {}, {}
    for name, policy in policies.items():
        pods = local & compiler.by_namespace[name.partition("/")[0]]
        try:
            if pods and policy.selector is None:
                rejected[name] = f"its podSelector exceeds {LARGEST_SELECTOR >> 10} KiB, so it isolates the namespace"
            elif pods:
                pods = compiler.pod_labels.select(json.loads(policy.selector or ""), pods)
        except INVALID:
            rejected[name] = "its podSelector is invalid, so it isolates the namespace"
        if pods:
            targets[name] = pods
    return targets, rejected


def compile_within_budget(
    compiler: Compiler, policies: dict[str, Policy], targets: dict[str, set[int]]
) -> tuple[dict[str, dict[str, list[Rule]]], dict[str, str]]:
    """The rules of the accepted policies, and why the others were rejected.

    The allowance of each namespace doubles from round to round, and one policy gets at most a quarter of it. Cheap
    namespaces and policies are therefore served before an expensive one can use up the node's budget.
    """
    accepted, rejected, budget = {}, {}, compiler.budget
    pending = {name: compiler.addresses(targets[name]) for name in sorted(targets)}
    spent: Counter[str] = Counter()
    budget.spent = 0
    for policy_limit in (POLICY_BUDGET >> shift for shift in reversed(range(ROUNDS))):
        for name, addresses in list(pending.items()):
            namespace, before = name.partition("/")[0], budget.spent
            budget.limit = min(NODE_BUDGET, before + min(policy_limit, 4 * policy_limit - spent[namespace]))
            try:
                accepted[name] = compiler.rules(namespace, policies[name], addresses)
            except OverBudget:
                continue
            except INVALID as error:
                rejected[name] = str(error)[:100]
            finally:
                spent[namespace] += budget.spent - before
            del pending[name]
    return accepted, rejected | dict.fromkeys(pending, "it exceeds the node's rule limit")


class Writer:
    """Writes matches in nft syntax, and defines the sets that they refer to."""

    def __init__(self) -> None:
        self.names: dict[SharedSet, str] = {}

    def match(self, field: str, shared: SharedSet) -> str:
        if shared.inline:
            return f"{field} {SET_KINDS[shared.kind][1](shared.elements[0])}"
        return f"{field} @{self.names.setdefault(shared, f'{shared.kind}-{len(self.names)}')}"

    def definitions(self) -> Iterator[str]:
        for shared, name in self.names.items():
            declaration, format_element = SET_KINDS[shared.kind]
            yield f"set {name} {{ {declaration}; elements = {{ {', '.join(map(format_element, shared.elements))} }} }}"

    def base_chain(self, direction: str, known: SharedSet, pod_cidr: Span | None, jumps: list[str]) -> Iterator[str]:
        side = f"ip {DIRECTIONS[direction][0]}"
        yield f"chain {direction} {{"
        yield "type filter hook forward priority filter;"
        yield "ct state established,related accept"
        addresses = [format_address(address) for first, last in known.elements for address in range(first, last + 1)]
        if addresses:  # hairpin: a Pod may reach itself through a Service
            yield f"ip saddr . ip daddr {{ {', '.join(f'{address} . {address}' for address in addresses)} }} accept"
        if pod_cidr:  # an address that is not known yet may belong to an isolated Pod
            yield f"{side} {format_span(pod_cidr)} {self.match(f'{side} !=', known) if addresses else ''} counter drop"
        yield from jumps
        yield "}"


def printable(name: str) -> str:
    return re.sub(r"[^a-z0-9./-]", "_", name)[:120]


def compile_policies(
    policies: dict[str, Policy],
    namespaces: dict[str, dict[str, str]],
    pods: list[Pod],
    node: str,
    pod_cidr: Span | None,
) -> Ruleset:
    """The contents of a node's table. Each direction has its own base chain, because a packet must pass both."""
    compiler, writer = Compiler(namespaces, pods), Writer()
    local = {position for position, pod in enumerate(pods) if pod.node == node}
    targets, unusable = select_targets(compiler, policies, local)
    usable = {name: selected for name, selected in targets.items() if name not in unusable}
    accepted, rejected = compile_within_budget(compiler, policies, usable)
    lines = []
    for direction, (side, _, _) in DIRECTIONS.items():
        by_namespace, jumps = defaultdict(list), []
        for name in sorted(name for name in targets if direction in policies[name].directions):
            by_namespace[name.partition("/")[0]].append(name)
        # With a chain for each namespace, one tenant's rules do not slow down the packets of another.
        for namespace, names in by_namespace.items():
            isolated = compiler.addresses(set().union(*(targets[name] for name in names)))
            if isolated.elements:
                chain = f"{direction}-{printable(namespace)}"
                jumps.append(f"{writer.match(f'ip {side}', isolated)} goto {chain}")
                lines.append(f"chain {chain} {{")
                for name in (name for name in names if name in accepted):
                    verdict = f'accept comment "{printable(name)}"'
                    rules = dict.fromkeys(accepted[name][direction])
                    lines += [" ".join([*(writer.match(*match) for match in rule), verdict]) for rule in rules]
                lines += ["counter drop", "}"]
        if by_namespace:
            lines += writer.base_chain(direction, compiler.addresses(local), pod_cidr, jumps)
    return Ruleset("\n".join([*writer.definitions(), *lines]), dict(sorted((unusable | rejected).items())))

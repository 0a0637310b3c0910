"""The kernel lets through what NetworkPolicies allow, between Pods that are network namespaces."""

import json
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from ipaddress import IPv4Address
from itertools import permutations
from pathlib import Path
from select import select
from typing import Any
from unittest.mock import patch

import pytest

from cpkit.paths import ansible_root
from tests.contract.namespaces import Namespace

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network of its own")

with patch.object(sys, "path", [str(ansible_root() / "roles/network_policy/files"), *sys.path]):
    objects, compiler = import_module("policy_objects"), import_module("policy_rules")

# a and b are in one namespace, c in another and on another node; the API does not have n's address yet; o is no Pod.
ADDRESSES = {"a": "10.244.1.2", "b": "10.244.1.3", "c": "10.244.2.2", "n": "10.244.1.4", "o": "192.0.2.9"}
PORTS = (80, 81, 90)
NAMESPACES = {"x": {"team": "x"}, "y": {"team": "y"}}
ALL = {f"{one}{other}{port}" for one, other in permutations("abco", 2) for port in PORTS}
Policies = dict[str, dict[str, Any]]


def pod(name: str, namespace: str, node: str, web: int, *, known: bool = True) -> Any:
    ports = [{"name": "web", "protocol": "TCP", "containerPort": web}]
    spec, status = {"nodeName": node, "containers": [{"ports": ports}]}, {"podIP": ADDRESSES[name]} if known else {}
    metadata = {"namespace": namespace, "labels": {"pod": name}, "uid": name}
    return objects.pod_of({"metadata": metadata, "spec": spec, "status": status})


PODS = [
    pod("a", "x", "here", 80),
    pod("b", "x", "here", 81),
    pod("n", "x", "here", 80, known=False),
    pod("c", "y", "there", 90),
]
# Their addresses are not adjacent, so each is an element of a set.
CROWD = [
    PODS[3]._replace(address=int(IPv4Address("10.245.0.0")) + 2 * number, labels={"pod": f"p{number}"}, uid=str(number))
    for number in range(1000)
]
Networks = dict[str, Namespace]


@pytest.fixture(scope="module")
def networks() -> Iterator[Networks]:
    with ExitStack() as stack:
        networks = {name: Namespace.create(stack) for name in ("node", *ADDRESSES)}
        networks["node"].run("echo 1 >/proc/sys/net/ipv4/ip_forward")
        for name, address in ADDRESSES.items():
            networks["node"].attach(networks[name], f"to-{name}", address, "10.244.1.1")
            for port in PORTS:
                stack.enter_context(networks[name].open(lambda: socket.create_server(("", port), backlog=4000)))  # noqa: B023
        yield networks


def compiled(policies: Policies, pods: list[Any] = PODS) -> Any:
    parsed = {name: objects.policy_of({"spec": spec}) for name, spec in policies.items()}
    return compiler.compile_policies(parsed, NAMESPACES, pods, "here", objects.parse_cidr("10.244.1.0/24"))


def reached(
    networks: Networks, policies: Policies, ways: set[str], expected: set[str], pods: list[Any] = PODS
) -> set[str]:
    """Which connections are made, each named by its client, its server and its port."""
    networks["node"].run(
        "nft --file -", f"flush ruleset\ntable ip cpkit-policy {{\n{compiled(policies, pods).text}\n}}\n"
    )
    with ExitStack() as stack:
        clients = {way: stack.enter_context(networks[way[0]].open(socket.socket)) for way in ways}
        for way, client in clients.items():
            client.setblocking(False)
            client.connect_ex((ADDRESSES[way[1]], int(way[2:])))
        for way in expected:  # the others have had as long by then
            select([], [clients[way]], [], 5)
        made = select([], [*clients.values()], [], 0)[1]
        return {
            way
            for way, client in clients.items()
            if client in made and not client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        }


def policy(direction: str, *rules: dict[str, Any], pod: str = "a") -> dict[str, Any]:
    return {"podSelector": {"matchLabels": {"pod": pod}}, "policyTypes": [direction], direction.lower(): [*rules]}


def ways(*pairs: str) -> set[str]:
    return {way for way in ALL if way.startswith(pairs)}


def expression(operator: str, *values: str) -> dict[str, Any]:
    chosen = {"matchExpressions": [{"key": "pod", "operator": operator, "values": [*values]}]}
    return {"namespaceSelector": {}, "podSelector": chosen}


def tcp(port: object, **more: int) -> dict[str, Any]:
    return {"protocol": "TCP", "port": port, **more}


TO_A, FROM_A = ways("ba", "ca", "oa"), ways("a")
Y = {"namespaceSelector": {"matchLabels": {"team": "y"}}}


@pytest.mark.parametrize(
    ("rule", "allowed"),
    [
        ({}, TO_A),
        ({"from": [{"podSelector": {}}]}, ways("ba")),
        ({"from": [Y]}, ways("ca")),
        ({"from": [{**Y, "podSelector": {"matchLabels": {"pod": "b"}}}]}, set()),
        ({"from": [Y, {"podSelector": {"matchLabels": {"pod": "b"}}}]}, ways("ba", "ca")),
        ({"from": [expression("In", "c", "z")]}, ways("ca")),
        ({"from": [expression("NotIn", "c")]}, ways("ba")),
        ({"from": [expression("Exists")]}, ways("ba", "ca")),
        ({"from": [expression("DoesNotExist")]}, set()),
        (
            {"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.244.1.0/24", "10.244.1.3/32"]}}]},
            ways("ca", "oa"),
        ),
        ({"from": [{"ipBlock": {"cidr": "192.000.002.077/24"}}, {"ipBlock": {"cidr": "192.0.0.0/8"}}]}, ways("oa")),
        ({"from": [{"ipBlock": {"cidr": "::/0"}}]}, set()),
        ({"from": [{"ipBlock": {"cidr": "192.0.2.0/25", "except": ["198.0.0.0/8", "199.9.0.0/16"]}}]}, ways("oa")),
        (
            {"from": [Y, {"ipBlock": {"cidr": "192.0.2.9/32"}}], "ports": [tcp(80), tcp(90), tcp(85, endPort=95)]},
            {"ca80", "ca90", "oa80", "oa90"},
        ),
        ({"from": [Y], "ports": [tcp(80, endPort=81)]}, {"ca80", "ca81"}),
        ({"from": [Y], "ports": [tcp("web"), tcp(90), tcp("none")]}, {"ca80", "ca90"}),
        ({"from": [Y], "ports": [{"protocol": "TCP"}]}, ways("ca")),
        ({"ports": [{"protocol": "UDP"}, {"protocol": "SCTP", "port": 80}]}, set()),
    ],
)
@pytest.mark.parametrize("pods", [PODS, PODS + CROWD], ids=["few", "many"])
def test_a_pod_is_reached_as_a_rule_says(
    networks: Networks, rule: dict[str, Any], allowed: set[str], pods: list[Any]
) -> None:
    expected = ALL - TO_A | allowed
    assert reached(networks, {"x/one": policy("Ingress", rule)}, ALL, expected, pods) == expected


@pytest.mark.parametrize(
    ("policies", "closed"),
    [
        ({}, set()),
        ({"y/elsewhere": policy("Ingress")}, set()),
        ({"x/none": policy("Egress")}, FROM_A),
        ({"x/none": policy("Egress"), "x/y": policy("Egress", {"to": [Y]})}, FROM_A - ways("ac")),
        ({"x/named": policy("Egress", {"ports": [tcp("web")]})}, FROM_A - {"ab81", "ac90"}),
        ({"x/named": policy("Egress", {"to": [Y], "ports": [tcp("web")]})}, FROM_A - {"ac90"}),
        ({"x/out": policy("Egress", {}), "x/in": policy("Ingress", pod="b")}, ways("ab", "cb", "ob")),
        ({f"x/{'long' * 60}": policy("Ingress", {"from": [Y]})}, TO_A - ways("ca")),
    ],
)
def test_policies_add_up_and_both_ends_must_agree(networks: Networks, policies: Policies, closed: set[str]) -> None:
    assert reached(networks, policies, ALL, ALL - closed) == ALL - closed


def test_a_new_pod_is_not_open_before_its_address_is_known(networks: Networks) -> None:
    tried = {"on80", "no80", "oa80"}
    assert reached(networks, {}, tried, tried) == tried
    isolated = {"x/in": policy("Ingress", pod="n"), "x/out": policy("Egress", pod="n")}
    assert reached(networks, isolated, tried, {"oa80"}) == {"oa80"}


def test_a_pod_has_the_address_of_its_newest_sandbox(tmp_path: Path) -> None:
    def result(address: str) -> str:
        return json.dumps({"cniArgs": [["K8S_POD_UID", "n"]], "result": {"ips": [{"address": f"{address}/24"}]}})

    (tmp_path / "pods-b-eth0").write_text(result("0.0.0.4"))
    (tmp_path / "pods-a-eth0").write_text(result("0.0.0.5")[:20])
    sandboxes = objects.Sandboxes(tmp_path)
    assert sandboxes.refresh()
    assert objects.assign_addresses([PODS[2]], sandboxes.results.values())[0].address == 4
    (tmp_path / "pods-a-eth0").write_text(result("0.0.0.5"))
    assert sandboxes.refresh()
    assert objects.assign_addresses([PODS[2]], sandboxes.results.values())[0].address == 5
    assert not sandboxes.refresh()


OLD = PODS[0]._replace(uid="old", address=7, rank=(True, "2026-01-01"))
NEW = OLD._replace(uid="new", rank=(True, "2026-01-02"))


@pytest.mark.parametrize(
    ("pods", "sandboxes", "owners"),
    [
        ([OLD, NEW], [], ["new"]),
        ([OLD, NEW._replace(rank=(False, "2026-01-02"))], [], ["old"]),
        ([OLD, NEW._replace(address=0)], [("old", 7), ("new", 7)], ["new"]),
        ([OLD, NEW], [("old", 7)], ["old"]),
        ([OLD], [("not in the API yet", 7)], []),
        ([OLD._replace(static=True)], [("the hash of its manifest", 7)], ["old"]),
        ([OLD, NEW._replace(static=True)], [("old", 7)], ["old"]),
    ],
)
def test_a_reused_address_has_one_owner(pods: list[Any], sandboxes: list[tuple[str, int]], owners: list[str]) -> None:
    for order in permutations(pods):
        assert [pod.uid for pod in objects.assign_addresses(order, sandboxes) if pod.address] == owners


EVERYONE = {"namespaceSelector": {}}


def test_peers_and_ports_are_written_once(networks: Networks) -> None:
    ports = [tcp(number) for number in range(80, 4080, 2)]
    policies = {"x/ports": policy("Ingress", {"from": [EVERYONE], "ports": ports})}
    for number in range(1000):
        peers = [EVERYONE, {"ipBlock": {"cidr": f"172.16.{number % 256}.{number // 256}/32"}}]
        policies[f"x/wide{number}"] = policy("Ingress", {"from": peers, "ports": [tcp(5000 + number), tcp(9000)]})
    ruleset = compiled(policies, PODS + CROWD)
    assert not ruleset.rejected
    assert (ruleset.text.count("10.245.7.206"), ruleset.text.count(" 4078")) == (1, 1)
    expected = ALL - TO_A | {"ba80", "ba90", "ca80", "ca90"}
    assert reached(networks, policies, ALL, expected, PODS + CROWD) == expected


def many_sets(count: int, salt: int = 0) -> list[dict[str, Any]]:
    """Rules that each need their own set of almost all Pods."""
    return [{"from": [expression("NotIn", f"p{(salt + number) % 1000}")]} for number in range(count)]


@pytest.mark.parametrize(
    "rules",
    [
        [{"from": [{"ipBlock": {"cidr": "0" * 4400 + "10.0.0.0/8"}}]}],
        [{"from": [{"ipBlock": {"cidr": "10.0.0.0/33"}}]}],
        [{"from": [{"ipBlock": {"cidr": "10.0.0.256/32"}}]}],
        [{"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["nonsense"]}}]}],
        [{"from": [{"ipBlock": {}}]}],
        [{"from": [{"futureSelector": {}}]}],
        [{"from": [expression("Near", "c")]}],
        [{"ports": [tcp(70000)]}],
        [{"ports": [tcp(90, endPort=80)]}],
        [{"ports": [{"protocol": "tcp accept;", "port": 80}]}],
        many_sets(200),
        [{"ports": [tcp(number)]} for number in range(1, 20000)],
    ],
)
def test_a_bad_policy_fails_closed_for_its_own_pods(networks: Networks, rules: list[dict[str, Any]]) -> None:
    policies = {
        "x/bad": policy("Ingress", {}, *rules),
        "x/also-for-a": policy("Ingress", {"from": [Y], "ports": [tcp(80)]}),
        "x/for-b": policy("Ingress", {"from": [EVERYONE]}, pod="b"),
    }
    assert [*compiled(policies, PODS + CROWD).rejected] == ["x/bad"]
    expected = ALL - TO_A - ways("ob") | {"ca80"}
    assert reached(networks, policies, ALL, expected, PODS + CROWD) == expected


@pytest.mark.parametrize("selector", [expression("Near", "a"), expression("In", *map(str, range(20000)))])
def test_an_unusable_pod_selector_isolates_only_its_namespace(networks: Networks, selector: dict[str, Any]) -> None:
    pods = [PODS[0], PODS[1]._replace(namespace="y"), PODS[3]]
    policies = {"x/bad": policy("Ingress", {}) | {"podSelector": selector["podSelector"]}}
    assert [*compiled(policies, pods).rejected] == ["x/bad"]
    assert reached(networks, policies, ALL, ALL - TO_A, pods) == ALL - TO_A


@pytest.mark.parametrize("namespaces", [1, 40])
def test_a_flood_of_policies_leaves_room_for_other_namespaces(namespaces: int) -> None:
    pods = [PODS[0]._replace(namespace=f"flood{number}", address=100 + number) for number in range(namespaces)]
    policies = {
        f"flood{number % namespaces}/p{number}": policy("Ingress", *many_sets(2, 2 * number)) for number in range(400)
    }
    policies["x/honest"] = policy("Ingress", {"from": [EVERYONE], "ports": [tcp(80), tcp("web")]})
    ruleset = compiled(policies, PODS + CROWD + pods)
    assert ruleset.rejected
    assert "x/honest" not in ruleset.rejected
    assert ruleset.text.count(",") < 200_000

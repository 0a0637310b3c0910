"""The kernel lets through what NetworkPolicies allow, between Pods that are network namespaces."""

import ctypes
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.util import module_from_spec, spec_from_file_location
from itertools import permutations
from pathlib import Path
from select import select
from typing import Any

import pytest

from cpkit.paths import ansible_root

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network of its own")

SPEC = spec_from_file_location("network_policy", ansible_root() / "roles/network_policy/files/network_policy.py")
assert SPEC
assert SPEC.loader
sys.modules[SPEC.name] = enforcer = module_from_spec(SPEC)
SPEC.loader.exec_module(enforcer)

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
    return enforcer.pod_of({"metadata": metadata, "spec": spec, "status": status})


PODS = {
    "x": [pod("a", "x", "here", 80), pod("b", "x", "here", 81), pod("n", "x", "here", 80, known=False)],
    "y": [pod("c", "y", "there", 90)],
}


def inside(pid: int, make: Callable[[], socket.socket]) -> socket.socket:
    """Make a socket in the network of a process; only a thread of its own goes there."""

    def work() -> socket.socket:
        with Path(f"/proc/{pid}/ns/net").open() as network:
            assert not ctypes.CDLL(None).setns(network.fileno(), 0)
        return make()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()


def run(pid: int, script: str, stdin: str = "") -> None:
    subprocess.run(["nsenter", "--net", f"--target={pid}", "sh", "-ec", script], input=stdin.encode(), check=True)


@pytest.fixture(scope="module")
def networks() -> Iterator[dict[str, int]]:
    with ExitStack() as stack:
        pids = {}
        for name in ("node", *ADDRESSES):
            argv = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
            process = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert process.stdout
            process.stdout.readline()
            pids[name] = process.pid
        run(pids["node"], "echo 1 >/proc/sys/net/ipv4/ip_forward")
        for name, address in ADDRESSES.items():
            link = f"ip link add to-{name} type veth peer name eth0 netns {pids[name]}; ip link set to-{name} up"
            run(pids["node"], f"{link}; ip address add 10.244.1.1 peer {address} dev to-{name}")
            up = f"ip address add {address} peer 10.244.1.1 dev eth0; ip link set eth0 up"
            run(pids[name], f"{up}; ip route add default via 10.244.1.1")
            for port in PORTS:
                stack.enter_context(inside(pids[name], lambda: socket.create_server(("", port), backlog=4000)))  # noqa: B023
        yield pids


def reached(networks: dict[str, int], policies: Policies, ways: set[str], expected: set[str]) -> set[str]:
    """Which connections are made, each named by its client, its server and its port."""
    run(
        networks["node"],
        "nft --file -",
        enforcer.table(enforcer.Cluster(NAMESPACES, PODS), policies, "here", "10.244.1.0/24"),
    )
    with ExitStack() as stack:
        clients = {way: stack.enter_context(inside(networks[way[0]], socket.socket)) for way in ways}
        for way, client in clients.items():
            client.setblocking(False)
            client.connect_ex((ADDRESSES[way[1]], int(way[2:])))
        for way in expected:  # the others have had as long by then
            select([], [clients[way]], [], 5)
        made = select([], [*clients.values()], [], 0)[1]
        return {
            way
            for way, each in clients.items()
            if each in made and not each.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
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
        ({"from": [Y], "ports": [tcp(80, endPort=81)]}, {"ca80", "ca81"}),
        ({"from": [Y], "ports": [tcp("web"), tcp(90), tcp("none")]}, {"ca80", "ca90"}),
        ({"from": [Y], "ports": [{"protocol": "TCP"}]}, ways("ca")),
        ({"ports": [{"protocol": "UDP"}, {"protocol": "SCTP", "port": 80}]}, set()),
    ],
)
def test_a_pod_is_reached_as_a_rule_says(networks: dict[str, int], rule: dict[str, Any], allowed: set[str]) -> None:
    expected = ALL - TO_A | allowed
    assert reached(networks, {"x/one": policy("Ingress", rule)}, ALL, expected) == expected


@pytest.mark.parametrize(
    ("policies", "closed"),
    [
        ({}, set()),
        ({"y/elsewhere": policy("Ingress")}, set()),
        ({"x/none": policy("Egress")}, FROM_A),
        ({"x/none": policy("Egress"), "x/y": policy("Egress", {"to": [Y]})}, FROM_A - ways("ac")),
        ({"x/named": policy("Egress", {"ports": [tcp("web")]})}, FROM_A - {"ab81", "ac90"}),
        ({"x/out": policy("Egress", {}), "x/in": policy("Ingress", pod="b")}, ways("ab", "cb", "ob")),
        ({f"x/{'long' * 60}": policy("Ingress", {"from": [Y]})}, TO_A - ways("ca")),
    ],
)
def test_policies_add_up_and_both_ends_must_agree(
    networks: dict[str, int], policies: Policies, closed: set[str]
) -> None:
    assert reached(networks, policies, ALL, ALL - closed) == ALL - closed


def test_a_new_pod_is_not_open_before_its_address_is_known(networks: dict[str, int]) -> None:
    tried = {"on80", "no80", "oa80"}
    assert reached(networks, {}, tried, tried) == tried
    isolated = {"x/in": policy("Ingress", pod="n"), "x/out": policy("Egress", pod="n")}
    assert reached(networks, isolated, tried, {"oa80"}) == {"oa80"}


def test_a_pod_has_the_address_of_its_newest_sandbox(tmp_path: Path) -> None:
    def result(address: str) -> str:
        return json.dumps({"cniArgs": [["K8S_POD_UID", "n"]], "result": {"ips": [{"address": f"{address}/24"}]}})

    (tmp_path / "pods-b-eth0").write_text(result("0.0.0.4"))
    (tmp_path / "pods-a-eth0").write_text(result("0.0.0.5")[:20])
    addresses = enforcer.Addresses(tmp_path)
    assert dict(addresses.files.values()) == {"n": 4}
    (tmp_path / "pods-a-eth0").write_text(result("0.0.0.5"))
    addresses.read()
    assert dict(addresses.files.values()) == {"n": 5}

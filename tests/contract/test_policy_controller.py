"""The NetworkPolicy controller keeps its rules current and in place, whatever tenants and the API server do."""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from cpkit.snapshot.agent import pod_network
from cpkit.waiting import wait_for
from tests.contract.namespaces import Namespace
from tests.contract.policy_node import Object, PolicyNode

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")

TIMEOUT = 40


def pod(namespace: str, name: str, address: str, node: str = "here") -> Object:
    metadata = {"namespace": namespace, "name": name, "uid": name, "labels": {"pod": name}}
    return {"metadata": metadata, "spec": {"nodeName": node, "containers": [{}]}, "status": {"podIP": address}}


def policy(namespace: str, name: str, *rules: Object) -> Object:
    spec = {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [*rules]}
    return {"metadata": {"namespace": namespace, "name": name}, "spec": spec}


def from_cidr(cidr: str) -> Object:
    return {"from": [{"ipBlock": {"cidr": cidr}}]}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[PolicyNode]:
    with ExitStack() as stack:
        node = PolicyNode(stack, tmp_path, Namespace.create(stack))
        node.api.add("nodes", {"metadata": {"name": "here"}, "spec": {"podCIDR": "10.244.1.0/24"}})
        for number, name in enumerate(("good", "bad"), 2):
            node.api.add("namespaces", {"metadata": {"name": name}})
            node.api.add("pods", pod(name, name, f"10.244.1.{number}"))
        node.api.add("pods", pod("good", "remote", "10.244.3.2", "there"))
        node.api.add("networkpolicies", policy("good", "first", {"from": [{"namespaceSelector": {}}]}))
        yield node


def rules_with(node: PolicyNode, text: str) -> str:
    rules = wait_for(node.rules, lambda rules: text in rules, timeout=TIMEOUT, pause=0.1)
    assert text in rules
    return rules


def status(node: PolicyNode) -> dict[str, Any]:
    return pod_network.policy_status(str(node.root / "run/cpkit-policy/status/status.json")) or {}


def test_a_malformed_policy_is_reported_and_stops_nothing(node: PolicyNode) -> None:
    with node.controller() as process:
        rules_with(node, "good/first")
        node.api.add("networkpolicies", policy("bad", "zeros", from_cidr("0" * 4400 + "10.0.0.0/8")))
        node.api.add("pods", pod("bad", "zeros", "0" * 4400 + "10.244.2.2", "there"))
        node.api.add("networkpolicies", policy("good", "second", from_cidr("192.0.2.0/24")))
        assert "bad/zeros" not in rules_with(node, "good/second")
        assert wait_for(lambda: status(node).get("rejected_count"), bool, timeout=TIMEOUT) == 1
        assert status(node)["rejected"][0].startswith("bad/zeros: ")
        assert process.poll() is None
    assert node.api.positions("pods").count("0") == 1


def test_a_peer_is_loaded_once_however_many_ports_and_policies_use_it(node: PolicyNode) -> None:
    ports = [{"protocol": "TCP", "port": number} for number in range(2, 4002, 2)]
    node.api.add("networkpolicies", policy("bad", "ports", {"from": [{"namespaceSelector": {}}], "ports": ports}))
    with node.controller():
        assert rules_with(node, "bad/ports").count("10.244.3.2") == 1


def test_a_reused_address_does_not_inherit_permissions(node: PolicyNode) -> None:
    successor = pod("bad", "successor", "10.244.3.2", "there")
    successor["metadata"]["creationTimestamp"] = "2026-01-02T00:00:00Z"
    node.api.add("networkpolicies", policy("good", "own", {"from": [{"podSelector": {}}]}))
    node.api.objects["networkpolicies"].pop(0)
    with node.controller():
        rules_with(node, "10.244.3.2")
        node.api.add("pods", successor)
        assert "10.244.3.2" not in wait_for(node.rules, lambda rules: "10.244.3.2" not in rules, timeout=TIMEOUT)


def test_changed_rules_are_restored_while_the_api_is_down(node: PolicyNode) -> None:
    with node.controller():
        rules = rules_with(node, "good/first")
        node.api.down = True
        for command in (
            "flush table ip cpkit-policy",
            "flush ruleset",
            "insert rule ip cpkit-policy ingress accept",
            "add element ip cpkit-policy addresses-0 { 192.0.2.1 }",
            "add table ip cpkit-policy { flags dormant; }",
        ):
            node.network.run(f"nft '{command}'")
            assert wait_for(node.rules, rules.__eq__, timeout=TIMEOUT, pause=0.1) == rules, command


def test_other_tables_do_not_cause_a_reload(node: PolicyNode) -> None:
    with node.controller():
        rules_with(node, "good/first")
        handles = node.network.run("nft --handle list table ip cpkit-policy")
        node.network.run("nft 'add table ip other; add chain ip other cpkit-policy; add table ip cpkit-policy-2'")
        for _ in range(2):
            age = wait_for(lambda: status(node).get("heartbeat_age", 0), lambda age: age > 0.6, timeout=9, pause=0.05)
            wait_for(lambda: status(node)["heartbeat_age"], age.__gt__, timeout=9, pause=0.05)
        assert node.network.run("nft --handle list table ip cpkit-policy") == handles


def test_the_last_rules_are_loaded_after_a_reboot_without_the_api(node: PolicyNode) -> None:
    with node.controller():
        rules = rules_with(node, "good/first")
        wait_for(lambda: [*(node.root / "lib/cpkit-policy").glob("*.nft")], bool, timeout=10)
    node.network.run("nft flush ruleset")
    node.api.down = True
    with node.controller():
        assert rules_with(node, "good/first") == rules


def test_damaged_saved_rules_are_replaced(node: PolicyNode) -> None:
    saved = node.root / "lib/cpkit-policy/rules.nft"
    saved.write_bytes(b"chain ingress {\n\0")
    with node.controller():
        assert "good/first" in wait_for(saved.read_text, lambda text: "good/first" in text, timeout=TIMEOUT)


@pytest.mark.parametrize("code", [429, 504])
def test_a_list_resumes_at_the_failed_page_after_retry_after(node: PolicyNode, code: int) -> None:
    node.api.page_size = 1
    node.api.failures["pods", "1"] = [(code, 3)]
    with node.controller():
        rules_with(node, "good/first")
    first, failed, retry = [request for request in node.api.requests if request.kind == "pods"][:3]
    assert (first.position, failed.position, retry.position) == ("0", "1", "1")
    assert retry.time - failed.time >= 3


def test_a_failing_watch_backs_off_is_reported_and_does_not_relist(node: PolicyNode) -> None:
    node.api.failures["pods", "watch"] = [(504, 0)] * 3
    with node.controller():
        assert "pods: HTTP 504" in wait_for(node.trouble, bool, timeout=TIMEOUT, pause=0.1)
        assert not wait_for(node.trouble, "".__eq__, timeout=TIMEOUT)
    assert node.api.positions("pods") == ["0", *["watch"] * 4]
    times = [request.time for request in node.api.requests if request.kind == "pods"][1:]
    assert all(later - earlier >= least for (earlier, later), least in zip(pairwise(times), (0.5, 1, 2), strict=True))


def test_an_expired_version_causes_a_new_list(node: PolicyNode) -> None:
    node.api.page_size = 2
    node.api.failures["pods", "2"] = [(410, 0)]
    with node.controller():
        rules_with(node, "good/first")
        node.api.events.append(("pods", {"type": "ERROR", "object": {"code": 410}}))
        expected = ["0", "2", "0", "2", "watch", "0", "2", "watch"]
        assert wait_for(lambda: node.api.positions("pods"), expected.__eq__, timeout=TIMEOUT) == expected


def test_huge_objects_are_listed_in_smaller_pages(node: PolicyNode) -> None:
    for number in range(70):
        padded = pod("bad", f"padded{number}", f"10.244.2.{number + 2}", "there")
        padded["metadata"]["annotations"] = {"padding": "x" * 250_000}
        node.api.add("pods", padded)
    with node.controller():
        rules_with(node, "10.244.2.2-10.244.2.71")
    assert set(node.api.positions("pods")) - {"0", "watch"}


def test_the_rules_stay_while_nft_fails(node: PolicyNode) -> None:
    broken, nft = node.root / "broken", node.root / "bin/nft"
    nft.write_text(f'#!/bin/sh\n[ -e {broken} ] && kill -KILL $$\nexec {shutil.which("nft")} "$@"\n')
    nft.chmod(0o755)
    with node.controller():
        rules = rules_with(node, "good/first")
        broken.touch()
        node.api.add("networkpolicies", policy("good", "second", from_cidr("192.0.2.0/24")))
        assert "nft" in wait_for(node.trouble, bool, timeout=TIMEOUT)
        assert node.rules() == rules
        broken.unlink()
        rules_with(node, "good/second")
        assert not wait_for(node.trouble, "".__eq__, timeout=TIMEOUT)


def test_the_heartbeat_stops_with_the_controller(node: PolicyNode) -> None:
    with node.controller() as process:
        assert wait_for(lambda: status(node), bool, timeout=TIMEOUT)
        process.send_signal(signal.SIGSTOP)
        assert wait_for(lambda: status(node)["heartbeat_age"], lambda age: age > 3, timeout=TIMEOUT) > 3
        process.send_signal(signal.SIGCONT)
        assert wait_for(lambda: status(node)["heartbeat_age"], lambda age: age < 2, timeout=TIMEOUT) < 2


def test_pods_are_watched_only_once_a_policy_exists(node: PolicyNode) -> None:
    first = node.api.objects["networkpolicies"].pop()
    with node.controller():
        rules_with(node, "table")
        assert not node.api.positions("pods")
        node.api.add("networkpolicies", first)
        rules_with(node, "good/first")
        node.api.events.append(("networkpolicies", {"type": "DELETED", "object": first}))
        assert "chain" not in wait_for(node.rules, lambda rules: "chain" not in rules, timeout=TIMEOUT)

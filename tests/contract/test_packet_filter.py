"""What preflight says of packet filters that drop the packets of Pods, with the kernel's own nftables."""

import json
import os
import re
import subprocess
import sys
from typing import Any

import pytest
from pydantic import TypeAdapter

from cpkit.health.preflight import pods_forwarded
from cpkit.snapshot.model import DroppedForwards
from tests.unit.test_preflight import snapshot, with_facts

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network of its own")
UFW = """table ip filter {
  chain ufw-user-forward {
    ALLOWED
  }
  chain FORWARD {
    type filter hook forward priority 0; policy drop
    counter jump ufw-user-forward
  }
}"""
FIREWALLD = """table inet firewalld {
  chain filter_FORWARD {
    type filter hook forward priority 10; policy accept
    ct state established,related accept
    ALLOWED
    reject with icmpx admin-prohibited
  }
}"""
DOCKER = """table ip filter {
  chain DOCKER-USER {
    ALLOWED
  }
  chain FORWARD {
    type filter hook forward priority 0; policy drop
    jump DOCKER-USER
    iifname "docker0" accept
    ip saddr 172.17.0.0/16 accept
  }
}"""
OTHER = """table ip a {
  chain b {
    type filter hook HOOK priority 0; policy POLICY
    RULE
  }
}"""


def found_with(command: str, rules: str = "") -> list[dict[str, Any]]:
    """Load rules in a network of their own; return what the agent finds there."""
    agent = "import json; from cpkit.snapshot.agent import nftables; print(json.dumps(nftables.dropped_forwards()))"
    argv = ["unshare", "--net", "sh", "-c", f'{command} && "$0" -c "$1"', sys.executable, agent]
    done = subprocess.run(argv, input=rules, capture_output=True, text=True, check=True)
    chains: list[dict[str, Any]] = json.loads(done.stdout)
    return chains


def problems(rules: str) -> list[tuple[str, str]]:
    """Return what preflight says of a machine with these rules, and advises."""
    dropped = TypeAdapter(tuple[DroppedForwards, ...]).validate_python(found_with("nft --file -", rules))
    said = pods_forwarded(snapshot(with_facts("wk1", dropped_forwards=dropped)))
    return [(phrase.text, phrase.hint) for phrase in said if phrase.level == "fail"]


@pytest.mark.parametrize(
    ("rules", "text", "advice"),
    [
        (UFW, r"chain ip filter FORWARD .*\(policy drop\)", "ufw route allow from 10.244.0.0/16"),
        (FIREWALLD, r"chain inet firewalld filter_FORWARD .*\(rule `reject`\)", "firewall-cmd"),
        (DOCKER, r"chain ip filter FORWARD .*\(policy drop\)", "iptables --policy FORWARD ACCEPT"),
    ],
)
def test_a_chain_that_drops_the_packets_of_pods_is_named(rules: str, text: str, advice: str) -> None:
    ((finding, hint),) = problems(rules.replace("ALLOWED", ""))
    assert re.search(text, finding)
    assert advice in hint
    assert problems(rules.replace("ALLOWED", "ip saddr 10.244.0.0/16 counter accept")) == []
    assert problems(rules.replace("ALLOWED", "ip saddr 10.244.0.0/16 counter drop")) != []


@pytest.mark.parametrize(
    ("hook", "policy", "rule"),
    [("forward", "accept", "ct state invalid drop"), ("forward", "drop", "counter accept"), ("input", "drop", "")],
)
def test_filters_that_drop_nothing_of_pods_are_no_problem(hook: str, policy: str, rule: str) -> None:
    assert problems(OTHER.replace("HOOK", hook).replace("POLICY", policy).replace("RULE", rule)) == []


def test_rules_of_iptables_are_understood() -> None:
    drops = found_with("iptables -A FORWARD -j REJECT")
    assert [(drop["chain"], drop["rule"]) for drop in drops] == [("ip filter FORWARD", "rule `reject`")]

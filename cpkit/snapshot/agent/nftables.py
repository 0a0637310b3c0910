"""Find firewall chains that drop the traffic of Pods."""

import json
from collections.abc import Iterator
from typing import Any

from cpkit.layout.paths import GUARD_UNIT, POLICY_UNIT
from cpkit.snapshot.agent.system import Facts, run

FIREWALLS = {"ufw-": "ufw", "firewalld": "firewalld", "DOCKER": "docker"}  # by the prefix of their tables or chains
REJECT = {"xt": {"type": "target", "name": "REJECT"}}  # as iptables-nft writes it
OWN_TABLES = {"kube-proxy", "flannel-ipv4", "flannel-ipv6", POLICY_UNIT, GUARD_UNIT}  # these allow Pod traffic


def nft_list(*what: str) -> list[Facts]:
    return list(json.loads(run("nft", "--json", "--terse", "list", *what) or "{}").get("nftables", []))


def dropped_forwards() -> list[Facts]:
    """List the chains that drop forwarded packets by default."""
    hooked = [item["chain"] for item in nft_list("chains") if item.get("chain", {}).get("hook") == "forward"]
    tables = {(chain["family"], chain["table"]) for chain in hooked if chain["table"] not in OWN_TABLES}
    return [chain for table in sorted(tables) if table[0] in ("ip", "inet") for chain in dropping_chains(*table)]


def dropping_chains(family: str, table: str) -> Iterator[Facts]:
    items = nft_list("table", family, table)
    chains, rules = ([item[kind] for item in items if kind in item] for kind in ("chain", "rule"))
    names = [table, *(chain["name"] for chain in chains)]
    tool = next((tool for prefix, tool in FIREWALLS.items() if any(name.startswith(prefix) for name in names)), "")
    passed = {name for rule in rules if not drops(rule["expr"]) for name in operands(rule["expr"])}
    for chain in chains:
        verdicts = (unconditional_verdict(rule["expr"]) for rule in rules if rule["chain"] == chain["name"])
        verdict = next(filter(None, verdicts), "")
        if chain.get("hook") == "forward" and (verdict or chain.get("policy")) in ("drop", "reject"):
            rule = f"rule `{verdict}`" if verdict else "policy drop"
            yield {"chain": f"{family} {table} {chain['name']}", "rule": rule, "passed": sorted(passed), "tool": tool}


def drops(statements: list[Facts]) -> bool:
    return any("drop" in statement or "reject" in statement or statement == REJECT for statement in statements)


def unconditional_verdict(statements: list[Facts]) -> str:
    """Return the verdict of a rule that matches every packet, or "" for other rules."""
    kinds = {"reject" if statement == REJECT else kind for statement in statements for kind in statement}
    kinds -= {"counter", "log"}
    return kinds.pop() if len(kinds) == 1 and kinds <= {"accept", "drop", "reject"} else ""


def operands(value: Any) -> Iterator[str]:
    """Yield the networks, addresses, and interfaces that a rule matches."""
    if isinstance(value, dict) and "prefix" in value:
        yield f"{value['prefix']['addr']}/{value['prefix']['len']}"
    elif isinstance(value, dict):
        yield from operands(value["right"] if "right" in value else list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from operands(item)
    elif isinstance(value, str):
        yield value

"""Layouts and networks are values, and only cpkit/layout knows them by name."""

import re
from typing import get_args

import pytest

from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.catalog import LAYOUTS, NETWORKS, find_layout, find_network
from cpkit.layout.model import Operation
from cpkit.layout.network import host_port
from cpkit.layout.paths import KUBELET_UNITS
from cpkit.paths import ansible_root

ROOT = ansible_root()
# Any expression that holds the name of a layout or a network, in Python or in Jinja.
NAME = (
    r"(?:(?:cluster_layout|cluster_pod_network|plan\.layout|plan\.pod_network|(?:(?<!lab)\.layout|network)\.name)\b"
    r"|[\"'](?:layout|pod_network)[\"'])"
)
LITERAL = rf"""(?:["'](?:{"|".join({*LAYOUTS, *NETWORKS} - {"cpkit", "none"})})["'])"""
VALUE = r"(?:NATIVE|KUBEADM\w*|KUBESPRAY|FLANNEL|USER_CNI|ADOPTED)\b"
COMPARISON = re.compile(
    "|".join(
        [
            rf"""{NAME}(?:["'](?:, "\w+")?)?[)\]]? *(?:[=!]=|(?:not )?in\b)""",
            rf"(?:[=!]=|\bmatch) *\(?[\w.]*{NAME}",
            rf"\w\[[\w.]*{NAME}(?<![\"'])\]",
            rf"[=!]= *{LITERAL}|{LITERAL} *[=!]=",
            rf"""\b(?:layout|network) (?:[=!]=|is(?: not)?) (?:{VALUE}|["'])""",
        ]
    )
)
# This module runs on a node without cpkit, and reads a marker that an earlier release may have written.
EXCEPTIONS = ["playbooks/plugins/modules/cpkit_restore.py"]


@pytest.mark.parametrize(
    "line",
    [
        'if snapshot.plan.layout == "cpkit":',
        'if "cpkit" != cluster.spec.cluster_layout:',
        'if cluster.layout.name in {"kubeadm", "kubespray"}:',
        'if info.data.get("cluster_layout", "cpkit") == "cpkit":',
        "if cluster.layout is not KUBEADM:",
        "HINTS[cluster.spec.cluster_layout]",
        "match cluster.layout.name:",
        'if tool == "kubespray":',
        "when: cluster_layout != 'cpkit'",
        "{% if cluster_pod_network == 'none' %}",
        "when: cluster__network.name == 'flannel'",
    ],
)
def test_a_comparison_is_recognized(line):
    assert COMPARISON.search(line)


def test_no_code_outside_the_package_compares_a_name():
    sources = [
        path
        for directory in ("cpkit", "playbooks", "roles")
        for path in sorted((ROOT / directory).rglob("*"))
        if path.suffix in {".py", ".yml", ".j2"} and path.parent != ROOT / "cpkit/layout"
    ]
    comparing = [
        str(path.relative_to(ROOT))
        for path in sources
        for line in path.read_text().splitlines()
        if re.search("layout|network|kubeadm|kubespray|flannel", line) and COMPARISON.search(line)
    ]
    assert comparing == EXCEPTIONS, "use a field of Layout or Network, or add one"


def test_the_inventory_accepts_exactly_the_known_names():
    fields = ClusterSpec.model_fields
    assert get_args(fields["cluster_layout"].annotation) == tuple(LAYOUTS)
    assert get_args(fields["cluster_pod_network"].annotation) == tuple(NETWORKS)


def test_adopted_clusters_support_only_these_operations():
    supported = {name: set(filter(layout.supports, get_args(Operation))) for name, layout in LAYOUTS.items()}
    assert supported == {
        "cpkit": set(get_args(Operation)),
        "kubeadm": {"restore", "rotate-certs", "upgrade"},
        "kubespray": set(),
    }


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_playbooks_of_an_upgrade_exist(name):
    layout = find_layout(name)
    upgrade = layout.upgrade
    playbooks = [upgrade.stage_playbook, upgrade.kubelet_playbook, upgrade.playbook]
    playbooks += [group.playbook for group in upgrade.groups]
    playbooks += [upgrade.rollback_playbook] if layout.supports("rollback") else []
    assert [playbook for playbook in playbooks if not (ROOT / "playbooks" / playbook).is_file()] == []


def test_the_agent_reads_the_units_of_every_network():
    assert {*LAYOUTS["cpkit"].kubelet_units, *(unit for network in NETWORKS.values() for unit in network.units)} == {
        *KUBELET_UNITS
    }


@pytest.mark.parametrize("layout", ["kubeadm", "kubespray"])
def test_cpkit_runs_no_part_of_an_adopted_clusters_network(layout):
    network = find_network(layout, "flannel")
    assert (network.units, network.managed, network.policy_controller) == ((), False, False)


@pytest.mark.parametrize(
    ("host", "joined"),
    [
        ("192.0.2.1", "192.0.2.1:6443"),
        ("api.example.org", "api.example.org:6443"),
        ("2001:db8::1", "[2001:db8::1]:6443"),
        ("[2001:db8::1]", "[2001:db8::1]:6443"),
    ],
)
def test_only_an_ipv6_address_gets_brackets(host, joined):
    assert host_port(host, 6443) == joined

"""Give roles the fields of a cluster's layout and network, and join hosts and ports.

cpkit_layout:     cluster_layout | cpkit_layout
cpkit_network:    cluster_layout | cpkit_network(cluster_pod_network)
cpkit_host_port:  node_address | cpkit_host_port(2379)
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from cpkit.layout.catalog import find_layout, find_network
from cpkit.layout.network import host_port


def layout_flags(name: str) -> dict[str, bool]:
    return {field: value for field, value in vars(find_layout(name)).items() if isinstance(value, bool)}


def network_fields(layout: str, name: str) -> dict[str, Any]:
    network = find_network(layout, name)
    fields = asdict(network) | {"units": network.units}
    return {field: list(value) if isinstance(value, tuple) else value for field, value in fields.items()}


class FilterModule:
    def filters(self) -> dict[str, Any]:
        return {"cpkit_layout": layout_flags, "cpkit_network": network_fields, "cpkit_host_port": host_port}

"""Format labs."""

from typing import Any

from cpkit.lab.containers import Lab
from cpkit.lab.layout import inventory_dir


def lab_json(lab: Lab) -> dict[str, Any]:

    return {
        "lab": lab.layout.name,
        "network": str(lab.layout.network),
        "endpoint": f"{lab.layout.vip}:6443",
        "like": lab.layout.like,
        "inventory": str(inventory_dir(lab.layout.name)),
        "nodes": [
            {
                "name": each.name,
                "role": each.role,
                "address": each.address,
                "state": lab.states[each.name],
                "out_of_memory": lab.killed.get(each.name, 0),
            }
            for each in lab.layout.machines
        ],
    }

"""Format labs."""

from typing import Any

from rich.text import Text

from cpkit.lab.containers import Lab
from cpkit.lab.layout import inventory_dir


def lab_page(lab: Lab) -> Text:
    page = Text.assemble((f"{lab.layout.name}  {lab.layout.network}  endpoint {lab.layout.vip}:6443", "bold"))
    for machine in lab.layout.machines:
        role, state = machine.role.replace("_", " "), lab.states[machine.name]
        page.append(f"\n{machine.name:5} {role:14} {machine.address:14} ")
        page.append(state, "green" if state == "running" else "red")
        if killed := lab.killed.get(machine.name):
            page.append(f", out of memory: {killed} {'process' if killed == 1 else 'processes'} killed", "red")
    return page


def lab_json(lab: Lab) -> dict[str, Any]:
    return {
        "lab": lab.layout.name,
        "network": str(lab.layout.network),
        "endpoint": f"{lab.layout.vip}:6443",
        "like": lab.layout.like,
        "inventory": str(inventory_dir(lab.layout.name)),
        "nodes": [
            {
                "name": machine.name,
                "role": machine.role,
                "address": machine.address,
                "state": lab.states[machine.name],
                "out_of_memory": lab.killed.get(machine.name, 0),
            }
            for machine in lab.layout.machines
        ],
    }

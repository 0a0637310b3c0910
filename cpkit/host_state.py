"""Tell Ansible's action plugins when a module call would change nothing, so that they can skip it.

The facts of a host can include the state of its files and units (module_utils/cpkit_facts.py). That state is trusted
only until a task changes something on the host or fails there. Unless it proves that a call is unnecessary, the module
runs and compares the files itself.
"""

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any

# Hosts whose facts are current. The cpkit_events callback maintains this set in Ansible's main process, and the worker
# that is forked for each task inherits it. Without the callback, it stays empty and nothing is skipped.
CURRENT: set[str] = set()


def is_in_place(
    variables: Mapping[str, Any], entries: Iterable[Mapping[str, Any]], unit: str = "", ready_url: str = ""
) -> bool:
    """Whether the host has exactly these files and directories, and the unit is enabled, up to date, and ready."""
    if variables.get("inventory_hostname") not in CURRENT:
        return False
    facts = variables["host_facts"]
    if unit and facts["settled_units"].get(unit) != ready_url:
        return False
    return all(facts["path_states"].get(entry["path"]) == _state(entry) for entry in entries)


def _state(entry: Mapping[str, Any]) -> str:
    """Describe an entry of cpkit_files the way that `path_state` describes a path on the host."""
    if entry.get("absent"):
        return "absent"
    if "link" in entry:
        return f"link {entry['link']}"
    content = sha256(str(entry["content"]).encode()).hexdigest() if "content" in entry else entry.get("sha256")
    return f"{content or 'directory'} {entry['mode']} {entry.get('owner') or 'root'}:{entry.get('group') or ''}"

"""Ansible module: acquire or release the cluster lock on a node, and return the node's facts."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_lock
short_description: Acquire or release the cluster lock on a node, and return the node's facts
description:
  - A host that belongs to another cluster is always refused.
  - The lock is a file in /run, so a reboot releases it. Its owner can acquire it again.
  - The facts can contain private keys, so the task must set C(no_log).
options:
  state:
    description: Whether to acquire the lock, release it, or only read the facts.
    type: str
    choices: [taken, released, read]
    default: taken
  owner:
    description: The lock's owner, as shown to other users. An empty owner releases an unreadable lock.
    type: str
    required: true
  cluster:
    description: The cluster that the host must belong to, if it belongs to any.
    type: str
    required: true
  paths:
    description: Files to read, if they exist.
    type: list
    elements: str
    default: []
  inspect_paths:
    description: Glob patterns of the paths to describe in C(path_states).
    type: list
    elements: str
    default: []
  inspect_units:
    description: The units to consider for C(settled_units), each with its readiness URL or an empty string.
    type: dict
    default: {}
  etcd_data_dir:
    description: The etcd data directory.
    type: str
    default: /var/lib/etcd
  during_restore:
    description: Whether the lock can be acquired while a restore is in progress.
    type: bool
    default: false
author: cpkit
"""

RETURN = r"""
other_cluster: {type: str, returned: failure, description: "The host's cluster, if it is not O(cluster)."}
files: {type: dict, description: The content of each of O(paths) that exists.}
started: {type: bool, description: Whether etcd has ever started on the node.}
established: {type: bool, description: "Whether the node has an API server, so etcd has run on all nodes."}
without_kubelet: {type: bool, description: "Whether the control plane has no kubelet, as in cpkit's first release."}
unified_cgroups: {type: bool, description: Whether the node uses only cgroup v2.}
kubelet: {type: str, description: "The kubelet's version, or empty."}
runs_pods: {type: bool, description: Whether the node has a kubelet unit.}
own_runtime: {type: bool, description: Whether cpkit installed containerd.}
programs: {type: list, description: The binaries that roles need from the distribution and that are installed.}
own_units: {type: list, description: The cpkit-* services that are installed.}
registry_files: {type: list, description: The registry configuration files that cpkit installed.}
machine: {type: str, description: "The architecture, as uname reports it."}
no_proxy: {type: str, description: "NO_PROXY of the proxy that systemd sets for all services, or null without one."}
resolv_conf: {type: str, description: "A resolv.conf with DNS servers that Pods can reach, if there is one."}
metrics_certificate: {type: bool, description: Whether HAProxy has a certificate for its metrics endpoint.}
etcd_user: {type: dict, description: "The home and shell of the etcd user, or empty."}
path_states: {type: dict, description: "The checksum, mode, and owner of each inspected path, or its link target."}
settled_units: {type: dict, description: "The inspected units that are enabled and ready, and need no restart."}
"""

import json
import os
import tempfile
import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_facts import gather
from ansible.module_utils.cpkit_files import make_directory

LOCK = Path("/run/cpkit/lock.json")
CLUSTER = Path("/etc/cpkit/cluster.json")
RESTORE = Path("/var/lib/cpkit/restore.json")


def read(path: Path) -> dict[str, object] | None:
    """Read a JSON object. Return None if the file is missing, and an empty dictionary if it is invalid."""
    try:
        held = json.loads(path.read_text())
    except FileNotFoundError:
        return None
    except ValueError:
        return {}
    return held if isinstance(held, dict) else {}


def take(owner: str) -> str:
    """Acquire the lock, or return why that is impossible."""
    make_directory(LOCK.parent)
    for _ in range(2):
        if create({"owner": owner, "since": int(time.time())}):
            return ""
        held = read(LOCK)
        if held is None:
            continue  # released in the meantime
        if "owner" not in held:
            return f"the cluster is locked, and {LOCK} is unreadable"
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(int(str(held.get("since", 0)))))
        return "" if held["owner"] == owner else f"the cluster is locked by {held['owner']} since {since}"
    return "another run is acquiring the lock"


def create(held: dict[str, object]) -> bool:
    """Create the lock file atomically, unless it exists."""
    descriptor, name = tempfile.mkstemp(dir=LOCK.parent, prefix=f".{LOCK.name}.")
    try:
        with os.fdopen(descriptor, "w") as stream:
            json.dump(held, stream)
            os.fchmod(descriptor, 0o644)
        os.link(name, LOCK)
    except FileExistsError:
        return False
    finally:
        Path(name).unlink()
    return True


def refusal(wanted: dict[str, str], *, check_mode: bool) -> str:
    """Acquire the lock, except in check mode, or return why this run must not change the node."""
    restore = read(RESTORE)
    if not wanted["during_restore"] and restore is not None and restore.get("stage") != "done":
        return (
            f"a restore of {restore.get('backup', 'a backup')} is in progress on this node. "
            "Run the same restore command again to finish it, or roll it back: cpkit restore etcd --abort"
        )
    reason = "" if check_mode else take(wanted["owner"])
    return reason and f"{reason}. If that run has ended, release the lock: cpkit unlock"


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "state": {"type": "str", "choices": ["taken", "released", "read"], "default": "taken"},
            "owner": {"type": "str", "required": True},
            "cluster": {"type": "str", "required": True},
            "paths": {"type": "list", "elements": "str", "default": []},
            "inspect_paths": {"type": "list", "elements": "str", "default": []},
            "inspect_units": {"type": "dict", "default": {}},
            "etcd_data_dir": {"type": "str", "default": "/var/lib/etcd"},
            "during_restore": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    other = (read(CLUSTER) or {}).get("name", wanted["cluster"])
    if other != wanted["cluster"]:
        reason = (
            f"the host belongs to the cluster {other}, but the inventory describes {wanted['cluster']}. Correct its "
            "address or cluster_name, or use another host."
        )
        module.fail_json(msg=reason, other_cluster=other)
    if wanted["state"] == "released":
        held = read(LOCK)
        if held is not None and held.get("owner", "") == wanted["owner"] and not module.check_mode:
            LOCK.unlink()
        module.exit_json(changed=False)
    if wanted["state"] == "taken":
        try:
            reason = refusal(wanted, check_mode=module.check_mode)
        except OSError as error:
            reason = f"cannot write the lock file: {error}"
        if reason:
            module.fail_json(msg=reason)
    facts = gather(wanted["paths"], wanted["etcd_data_dir"], wanted["inspect_paths"], wanted["inspect_units"])
    module.exit_json(changed=False, **facts)


if __name__ == "__main__":
    main()

"""Ansible module: take the cluster's lock on a node, and read what the node already holds."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_lock
short_description: Take or release the cluster's lock on a node, and read what the node holds
description:
  - A machine of another cluster is always refused.
  - The lock is a file under /run, so it does not outlive a reboot. The owner that holds it may take it again.
  - Contents of private keys are returned, so the task must set C(no_log).
options:
  state:
    description: Whether to take or release the lock, or only to read.
    type: str
    choices: [taken, released, read]
    default: taken
  owner:
    description: Who takes the lock, as shown to others. Without one, an unreadable lock is released.
    type: str
    required: true
  cluster:
    description: The cluster that the machine must belong to, unless it belongs to none yet.
    type: str
    required: true
  paths:
    description: Files whose contents are returned where they exist.
    type: list
    elements: str
    default: []
  etcd_data_dir:
    description: etcd's data directory.
    type: str
    default: /var/lib/etcd
  during_restore:
    description: Whether the lock may be taken during a restore.
    type: bool
    default: false
author: cpkit
"""

RETURN = r"""
other_cluster:
  description: The cluster that the machine belongs to, where it is refused for that.
  type: str
  returned: failure
files:
  description: Path to content, for each of O(paths) that exists.
  type: dict
  returned: when not released
started:
  description: Whether etcd has ever started here.
  type: bool
  returned: when not released
established:
  description: Whether the node has an API server, so etcd has run on all nodes.
  type: bool
  returned: when not released
without_kubelet:
  description: Whether a control plane runs here alone, as cpkit's first release installed it.
  type: bool
  returned: when not released
unified_cgroups:
  description: Whether the node has cgroup v2 alone.
  type: bool
  returned: when not released
kubelet:
  description: The version of the node's kubelet, empty without one.
  type: str
  returned: when not released
runs_pods:
  description: Whether the node has the unit of a kubelet.
  type: bool
  returned: when not released
own_runtime:
  description: Whether the node has cpkit's containerd.
  type: bool
  returned: when not released
programs:
  description: Those that the node's system has of containerd, runc, nft, iptables and the CNI plugin ptp.
  type: list
  returned: when not released
own_units:
  description: The services of cpkit's own that the node has.
  type: list
  returned: when not released
registry_files:
  description: The files that cpkit has written for registries.
  type: list
  returned: when not released
machine:
  description: The node's architecture, as uname names it.
  type: str
  returned: when not released
no_proxy:
  description: What services reach without the proxy that systemd has for all of them. Null if it has none.
  type: str
  returned: when not released
resolv_conf:
  description: A file that names DNS servers which Pods reach, too, if there is one.
  type: str
  returned: when not released
"""

import json
import os
import re
import shutil
import tempfile
import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import make_folder
from ansible.module_utils.cpkit_units import systemctl

LOCK = Path("/run/cpkit/lock.json")
CLUSTER = Path("/etc/cpkit/cluster.json")
RESTORE = Path("/var/lib/cpkit/restore.json")
UNIFIED = Path("/sys/fs/cgroup/cgroup.controllers")
# agent.py has the same list. /etc/resolv.conf may name a server on the loopback, which in a Pod is the Pod itself; what
# has written it there knows the real ones.
RESOLVERS = (
    "/run/systemd/resolve/resolv.conf",
    "/etc/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
)
SERVER = re.compile(r"^nameserver\s+(\S+)", re.MULTILINE)
KUBELET = Path("/opt/cpkit/kubelet/current")
KUBELET_CERTIFICATE = Path("/etc/kubernetes/pki/kubelet.crt")
KUBELET_UNIT = Path("/etc/systemd/system/kubelet.service")
RUNTIME = Path("/opt/cpkit/containerd/current")
PROGRAMS = ("containerd", "runc", "nft", "iptables", "ptp")
PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/usr/lib/cni"
REGISTRIES, LOGINS = Path("/etc/containerd/certs.d"), Path("/etc/cpkit/registry-logins.json")
API_SERVER = Path("/etc/systemd/system/kube-apiserver.service")


def resolv_conf() -> str:
    """Choose the first file that has DNS servers, and none on the loopback."""
    there = [path for path in RESOLVERS if Path(path).is_file()]
    for path in there:
        servers = SERVER.findall(Path(path).read_text(errors="replace"))
        if servers and not any(server.startswith(("127.", "::1")) for server in servers):
            return path
    return there[0] if there else "/etc/resolv.conf"


def registry_files() -> list[str]:
    """List cpkit's files for registries; others may have put their own beside them."""
    files = [path for path in REGISTRIES.glob("*/*") if path.is_file()]
    ours = [path for path in files if path.read_bytes().startswith(b"# Installed by cpkit")]
    return sorted(map(str, ours + ([LOGINS] if LOGINS.exists() else [])))


def no_proxy() -> str | None:
    """Read what systemd hands to every service, such as its DefaultEnvironment; `$'` begins a value that it quotes."""
    lines = systemctl("show-environment", check=False).splitlines()
    found = {name.upper(): value.lstrip("$").strip("'") for name, _, value in (line.partition("=") for line in lines)}
    return found.get("NO_PROXY", "") if {"HTTP_PROXY", "HTTPS_PROXY"} & found.keys() else None


def read(path: Path) -> dict[str, object] | None:
    """Return None without a file, and an empty dictionary when it is unreadable."""
    try:
        held = json.loads(path.read_text())
    except FileNotFoundError:
        return None
    except ValueError:
        return {}
    return held if isinstance(held, dict) else {}


def take(owner: str) -> str:
    """Take the lock; return the reason if that is impossible."""
    make_folder(LOCK.parent)
    for _ in range(2):
        if create({"owner": owner, "since": int(time.time())}):
            return ""
        held = read(LOCK)
        if held is None:
            continue  # released in between
        if "owner" not in held:
            return f"the cluster is locked, and {LOCK} is unreadable"
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(int(str(held.get("since", 0)))))
        return "" if held["owner"] == owner else f"the cluster is locked by {held['owner']} since {since}"
    return "another run is taking the lock"


def create(held: dict[str, object]) -> bool:
    """Create the lock unless it exists; nobody ever sees a part of it."""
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
    """Take the lock, unless in check mode; return the reason if that is impossible."""
    restore = read(RESTORE)
    if not wanted["during_restore"] and restore is not None and restore.get("stage") != "done":
        return (
            f"a restore of {restore.get('backup', 'a backup')} is in progress on this node. "
            "Finish it with the same command, or go back: cpkit restore etcd --abort"
        )
    reason = "" if check_mode else take(wanted["owner"])
    return reason and f"{reason}. If that run is dead, release the lock: cpkit unlock"


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "state": {"type": "str", "choices": ["taken", "released", "read"], "default": "taken"},
            "owner": {"type": "str", "required": True},
            "cluster": {"type": "str", "required": True},
            "paths": {"type": "list", "elements": "str", "default": []},
            "etcd_data_dir": {"type": "str", "default": "/var/lib/etcd"},
            "during_restore": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    wanted = module.params
    other = (read(CLUSTER) or {}).get("name", wanted["cluster"])
    if other != wanted["cluster"]:
        reason = (
            f"it belongs to the cluster {other}, and the inventory describes {wanted['cluster']}. Correct its address "
            "or cluster_name, or use another machine."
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
            reason = f"the lock was not written: {error}"
        if reason:
            module.fail_json(msg=reason)
    module.exit_json(
        changed=False,
        files={path: Path(path).read_text(errors="replace") for path in wanted["paths"] if Path(path).is_file()},
        # etcd's own criterion: a start that etcd refused leaves all but the log behind.
        started=any((Path(wanted["etcd_data_dir"]) / "member" / "wal").glob("*.wal")),
        established=API_SERVER.is_file(),
        without_kubelet=API_SERVER.is_file() and not (KUBELET.is_symlink() or KUBELET_CERTIFICATE.is_file()),
        unified_cgroups=UNIFIED.is_file(),
        kubelet=str(KUBELET.readlink()) if KUBELET.is_symlink() else "",
        runs_pods=KUBELET_UNIT.is_file(),
        own_runtime=RUNTIME.is_symlink(),
        programs=[name for name in PROGRAMS if shutil.which(name, path=PATH)],
        own_units=sorted(path.stem for path in KUBELET_UNIT.parent.glob("cpkit-*.service")),
        registry_files=registry_files(),
        machine=os.uname().machine,
        no_proxy=no_proxy(),
        resolv_conf=resolv_conf(),
    )


if __name__ == "__main__":
    main()

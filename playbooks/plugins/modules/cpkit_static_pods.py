"""Ansible module: restart static Pods that still use an outdated kubeconfig."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_static_pods
short_description: Restart static Pods that have not read their kubeconfig since it changed
description:
  - In kubeadm clusters, the controllers read the certificate in their kubeconfig only at startup.
  - The module terminates their processes, and the kubelet restarts them. The manifests are not moved, so an
    interruption needs no manual cleanup.
options:
  names:
    description: Control-plane components, each with a kubeconfig in C(/etc/kubernetes).
    type: list
    elements: str
    default: [kube-controller-manager, kube-scheduler]
  stranded:
    description:
      - Also kill the API server if its etcd is not running. The kubelet queries it before starting each static Pod,
        and would wait minutes for a response.
    type: bool
    default: false
author: cpkit
"""

RETURN = r"""
restarted:
  description: The components whose processes were terminated.
  type: list
  returned: always
"""

import os
import signal
import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_pods import MANIFESTS, end, own_processes, running


def outdated(name: str) -> list[int]:
    """Find the processes of a static Pod that started before its kubeconfig changed."""
    changed = Path(f"/etc/kubernetes/{name.removeprefix('kube-')}.conf").stat().st_mtime
    return [pid for pid in own_processes(name) if started(pid) < changed]


def started(pid: int) -> float:
    """Return when a process started, in seconds since the epoch."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "names": {"type": "list", "elements": "str", "default": ["kube-controller-manager", "kube-scheduler"]},
            "stranded": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    processes = {name: outdated(name) for name in module.params["names"]}
    if module.params["stranded"] and (MANIFESTS / "etcd.yaml").exists() and not running("etcd"):
        processes["kube-apiserver"] = own_processes("kube-apiserver")
    for name, pids in () if module.check_mode else processes.items():
        end(pids, signal.SIGKILL if name == "kube-apiserver" else signal.SIGTERM)  # it needs etcd to shut down
    restarted = [name for name, pids in processes.items() if pids]
    module.exit_json(changed=bool(restarted), restarted=restarted)


if __name__ == "__main__":
    main()

"""Wait until this host may act as a node: wait_for_node.py SERVER NODE [FIELD...].

A replaced host that comes back must wait while another host is ready under its name, or Pods would run twice. After
that, wait until the Node object's spec has each FIELD.
"""

import json
import ssl
import sys
import time
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

PKI = "/etc/kubernetes/pki"
MACHINE_ID = Path("/etc/machine-id")


def read_node(server: str, name: str) -> dict[str, Any]:
    """Read the Node object. The result is empty if it does not exist or the API is unreachable."""
    context = ssl.create_default_context(cafile=f"{PKI}/ca.crt")
    context.load_cert_chain(f"{PKI}/kubelet.crt", f"{PKI}/kubelet.key")
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))  # bypass the host's HTTP proxy
    try:
        with opener.open(f"https://{server}/api/v1/nodes/{name}", timeout=5) as response:
            return dict(json.load(response))
    except OSError:
        return {}


def holder(server: str, name: str) -> str:
    """Return the machine ID of the host that is ready under this name, or "" if there is none or it is unknown."""
    status = read_node(server, name).get("status", {})
    ready = any((entry["type"], entry["status"]) == ("Ready", "True") for entry in status.get("conditions", ()))
    return str(status["nodeInfo"]["machineID"]) if ready else ""


def main(server: str, name: str, *fields: str) -> None:
    while holder(server, name) not in {"", MACHINE_ID.read_text().strip()}:
        print(f"another host is ready as node {name}, so this host will not start Pods", flush=True)
        time.sleep(10)
    for field in fields:
        while not read_node(server, name).get("spec", {}).get(field):
            print(f"waiting for spec.{field} of node {name}", flush=True)
            time.sleep(1)


if __name__ == "__main__":
    main(*sys.argv[1:])

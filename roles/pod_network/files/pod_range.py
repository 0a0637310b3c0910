"""Assign Pod addresses from the node's Pod CIDR, which changes if the Node object is deleted or restored."""

import subprocess
from ipaddress import ip_address, ip_network
from pathlib import Path

FLANNEL = Path("/run/flannel/subnet.env")
TEMPLATE = Path("/etc/kubernetes/cni.json")
NETWORK = Path("/etc/cni/net.d/10-containerd-net.conflist")  # containerd reloads it when it changes
CTR = Path("/opt/cpkit/containerd/current/ctr")  # missing if the distribution's containerd is used
ADDRESSES = Path("/var/lib/cni/networks/pods")  # a file for each address, with the ID of the Pod's sandbox


def write_network(pods: str) -> None:
    """Write the CNI configuration atomically, because the node is NotReady without one."""
    text = TEMPLATE.read_text().replace("POD_RANGE", pods)
    if not NETWORK.exists() or NETWORK.read_text() != text:
        NETWORK.parent.mkdir(parents=True, exist_ok=True)
        staged = NETWORK.with_suffix(".new")
        staged.write_text(text)
        staged.replace(NETWORK)


def restart_pod(sandbox: str) -> None:
    """Kill a Pod's sandbox. The kubelet restarts the Pod with a new address."""
    command = [CTR if CTR.exists() else "ctr", "--namespace", "k8s.io", "tasks", "kill", "--signal", "SIGKILL", sandbox]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode and "not found" not in done.stderr:
        raise SystemExit(done.stderr)


def main() -> None:
    flannel = dict(line.split("=", 1) for line in FLANNEL.read_text().splitlines())
    pods = ip_network(flannel["FLANNEL_SUBNET"], strict=False)
    write_network(str(pods))
    for file in ADDRESSES.glob("*.*.*.*"):
        if ip_address(file.name) not in pods:  # other nodes can no longer reach it
            print(f"restarting the Pod at {file.name}, which is outside the Pod CIDR {pods}", flush=True)
            restart_pod(file.read_text().split()[0])


if __name__ == "__main__":
    main()

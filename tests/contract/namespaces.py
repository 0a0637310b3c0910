"""Private network namespaces that stand in for nodes and Pods. No link leads out of them."""

import ctypes
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Namespace:
    pid: int

    @classmethod
    def create(cls, stack: ExitStack) -> "Namespace":
        argv = ["unshare", "--net", "sh", "-c", "ip link set lo up; echo; exec cat"]
        process = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout
        process.stdout.readline()
        return cls(process.pid)

    @property
    def enter(self) -> list[str]:
        return ["nsenter", "--net", f"--target={self.pid}"]

    def run(self, script: str, stdin: str = "") -> str:
        argv = [*self.enter, "sh", "-ec", script]
        return subprocess.run(argv, input=stdin, text=True, stdout=subprocess.PIPE, check=True).stdout

    def rules(self, table: str) -> str:
        """Return an nftables table without counters, or an empty string if it does not exist."""
        return self.run(f"nft --stateless list table ip {table} 2>/dev/null || true")

    def open(self, make: Callable[[], socket.socket]) -> socket.socket:
        """Create a socket in this namespace. Only a temporary thread enters it."""

        def work() -> socket.socket:
            with Path(f"/proc/{self.pid}/ns/net").open() as network:
                assert not ctypes.CDLL(None).setns(network.fileno(), 0)
            return make()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(work).result()

    def attach(self, pod: "Namespace", link: str, address: str, gateway: str) -> None:
        """Connect a Pod to this node as the ptp plugin does."""
        self.run(
            f"ip link add {link} type veth peer name eth0 netns {pod.pid}; ip link set {link} up;"
            f"ip address add {gateway} peer {address} dev {link}"
        )
        pod.run(
            f"ip address add {address} peer {gateway} dev eth0; ip link set eth0 up; ip route add default via {gateway}"
        )

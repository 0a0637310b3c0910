"""Make kube-proxy and flannel restore their rules and routes after another program has deleted them.

nftables.service flushes the ruleset when it starts, and systemd-networkd deletes routes when it restarts. kube-proxy
rewrites its rules only once an hour, and flannel never does.
"""

from __future__ import annotations

import re
import select
import socket
import subprocess
import time
from contextlib import suppress

# nftables tables, and the units that own them.
TABLES = {"kube-proxy": "kube-proxy", "flannel-ipv4": "flannel", "cpkit-policy": "cpkit-policy"}
DEVICE = "flannel.1"
# The netlink family and the multicast group mask for change notifications.
ROUTES, RULES = (socket.NETLINK_ROUTE, 1 << 6), (12, 1 << 6)
PAUSE = 2.0  # seconds; both components make changes in bursts
COMMAND_TIMEOUT = 30.0  # seconds


def read(*argv: str) -> str | None:
    """A command's output, or None if it failed or hung. A failure does not mean that anything was deleted."""
    try:
        return subprocess.run(argv, capture_output=True, text=True, check=True, timeout=COMMAND_TIMEOUT).stdout
    except (OSError, subprocess.SubprocessError):
        return None


def read_tables() -> set[str]:
    while (listing := read("nft", "list", "tables", "ip")) is None:
        print("cannot list the nftables tables: retrying", flush=True)
        time.sleep(PAUSE)
    return TABLES.keys() & set(listing.split())


def read_unreachable() -> set[str]:
    """Return flannel's neighbors that have no route."""
    neighbors = read("ip", "neighbour", "show", "dev", DEVICE, "nud", "permanent")
    routes = read("ip", "route", "show", "dev", DEVICE)
    if neighbors is None or routes is None:
        return set()
    return set(re.findall(r"^\S+", neighbors, re.MULTILINE)) - set(re.findall(r" via (\S+)", routes))


def listen(family: int, groups: int) -> socket.socket:
    listener = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, family)
    listener.bind((0, groups))
    return listener


def wait_for_change(listeners: list[socket.socket]) -> None:
    changed, _, _ = select.select(listeners, [], [])
    time.sleep(PAUSE)
    while changed:
        with suppress(OSError):  # the receive buffer overflowed
            changed[0].recv(1 << 16)
        changed, _, _ = select.select(listeners, [], [], 0)


def main() -> None:
    listeners, tables = [listen(*ROUTES), listen(*RULES)], read_tables()
    print("watching routes and nftables rules", flush=True)
    while True:
        wait_for_change(listeners)
        before, tables = tables, read_tables()
        lost = {TABLES[name] for name in before - tables} | ({"flannel"} if read_unreachable() else set())
        # A unit that is still starting writes its own rules.
        lost = {name for name in lost if read("systemctl", "is-active", name) == "active\n"}
        if lost:
            print(f"restarting {' and '.join(sorted(lost))} because rules or routes were deleted", flush=True)
            # Restarting kube-proxy stops this service, and with it systemctl, so kube-proxy must come last.
            units = sorted(lost, key=lambda name: name == "kube-proxy")
            subprocess.run(["systemctl", "try-restart", "--no-block", *units], check=False)


if __name__ == "__main__":
    main()

"""Have kube-proxy and flannel write their rules and routes again when something else has deleted them.

`nft flush ruleset` does, with which nftables.service begins, and systemd-networkd when it is restarted. Neither program
looks after what it has written: kube-proxy writes all of it again once an hour, and flannel never.
"""

from __future__ import annotations

import re
import select
import socket
import subprocess
import time
from contextlib import suppress

# Of the packet filter, and whose they are.
TABLES = {"kube-proxy": "kube-proxy", "flannel-ipv4": "flannel", "cpkit-policy": "cpkit-policy"}
DEVICE = "flannel.1"
# What the kernel tells of each change: a family of netlink's messages, and the group as a bit.
ROUTES, RULES = (socket.NETLINK_ROUTE, 1 << 6), (12, 1 << 6)
PAUSE = 2.0  # seconds; both programs write much in a row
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
    """The nodes that flannel knows and has no route to."""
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
        with suppress(OSError):  # more than fits was told at once
            changed[0].recv(1 << 16)
        changed, _, _ = select.select(listeners, [], [], 0)


def main() -> None:
    listeners, tables = [listen(*ROUTES), listen(*RULES)], read_tables()
    print("looking after routes and rules", flush=True)
    while True:
        wait_for_change(listeners)
        before, tables = tables, read_tables()
        lost = {TABLES[name] for name in before - tables} | ({"flannel"} if read_unreachable() else set())
        # One that is just starting writes them by itself.
        lost = {name for name in lost if read("systemctl", "is-active", name) == "active\n"}
        if lost:
            print(f"something has deleted what {' and '.join(sorted(lost))} had written: restarting", flush=True)
            # Restarting kube-proxy stops this service, and with it systemctl, so kube-proxy must come last.
            units = sorted(lost, key=lambda name: name == "kube-proxy")
            subprocess.run(["systemctl", "try-restart", "--no-block", *units], check=False)


if __name__ == "__main__":
    main()

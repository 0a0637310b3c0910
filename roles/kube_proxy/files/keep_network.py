"""Have kube-proxy and flannel write their rules and routes again when something else has deleted them.

`nft flush ruleset` does, with which nftables.service begins, and systemd-networkd when it is restarted. Neither program
looks after what it has written: kube-proxy writes all of it again once an hour, and flannel never.
"""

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


def read(*argv: str) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def read_tables() -> set[str]:
    return TABLES.keys() & set(read("nft", "list", "tables", "ip").split())


def read_unreachable() -> set[str]:
    """The nodes that flannel knows and has no route to."""
    nodes = re.findall(r"^\S+", read("ip", "neighbour", "show", "dev", DEVICE, "nud", "permanent"), re.MULTILINE)
    return set(nodes) - set(re.findall(r" via (\S+)", read("ip", "route", "show", "dev", DEVICE)))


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
            subprocess.run(["systemctl", "try-restart", "--no-block", *lost], check=False)


if __name__ == "__main__":
    main()

"""Load an nftables table, and load it again whenever another program changes it.

The NetworkPolicy controller imports this module. As a service, `nft_table.py TABLE FILE` keeps a fixed table loaded.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

NFT_TIMEOUT = 20.0  # seconds
RETRY = 5.0  # seconds between attempts to restore a table
RECHECK = 60.0  # seconds until a table is reloaded if notifications were lost while it was being loaded
NETLINK_NETFILTER, NFTABLES_GROUP, SO_RCVBUFFORCE = 12, 1 << 6, 33
# A notification's length and sender. The name of its table follows, as the value of the first attribute.
HEADER = struct.Struct("=I8xI8x")


class LoadError(Exception):
    """nft did not load the rules, so the kernel still has the previous ones."""


class Table:
    """An IPv4 table that this process owns."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.rules: str | None = None  # the last ones that loaded
        self.repair_at = math.inf
        self.notifications = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER)
        with suppress(PermissionError):  # not allowed in a user namespace
            self.notifications.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20)
        self.notifications.bind((0, NFTABLES_GROUP))

    def load(self, rules: str) -> None:
        """Replace the table's contents in one transaction."""
        self._read_notifications()
        script = f"table ip {self.name}\ndelete table ip {self.name}\ntable ip {self.name} {{\n{rules}\n}}\n"
        try:
            with subprocess.Popen(["nft", "--file", "-"], stdin=subprocess.PIPE, stderr=subprocess.PIPE) as nft:
                try:
                    errors = nft.communicate(script.encode(), NFT_TIMEOUT)[1].decode(errors="replace")
                finally:
                    nft.kill()
        except (OSError, subprocess.TimeoutExpired) as error:
            raise LoadError(str(error)) from error
        if nft.returncode:
            reason = errors.partition("\n")[0][:200]
            raise LoadError(f"nft exited with status {nft.returncode}: {reason}")
        self.rules, self.repair_at = rules, math.inf
        self._read_notifications(own_sender=nft.pid)

    def repair(self) -> None:
        """Restore the table if another program has changed it."""
        self._read_notifications()
        if self.rules is not None and time.monotonic() >= self.repair_at:
            print(f"table {self.name} may have been changed by another process: reloading it", flush=True)
            try:
                self.load(self.rules)
            except LoadError:
                self.repair_at = time.monotonic() + RETRY
                raise

    def wait(self, seconds: float) -> None:
        """Sleep until any table changes, or for this long."""
        select.select([self.notifications], [], [], seconds)

    def _read_notifications(self, own_sender: int | None = None) -> None:
        name = self.name.encode() + b"\0"
        while True:
            try:
                messages = self.notifications.recv(1 << 16)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                # A large table overflows the buffer by itself, so reloading it immediately would never end.
                self.repair_at = min(self.repair_at, time.monotonic() + (RECHECK if own_sender else 0))
                continue
            offset = 0
            while offset + HEADER.size <= len(messages):
                length, sender = HEADER.unpack_from(messages, offset)
                if sender != own_sender and messages.startswith(name, offset + HEADER.size):
                    self.repair_at = 0.0
                offset += (length + 3) & ~3


def notify_systemd(message: str) -> None:
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(message.encode(), address.replace("@", "\0", 1) if address[0] == "@" else address)


def main(name: str, path: str) -> None:
    table = Table(name)
    table.load(Path(path).read_text())
    print(f"loaded table {name}", flush=True)
    while True:
        notify_systemd("READY=1\nWATCHDOG=1")
        time.sleep(0.1)  # limits the CPU that a fight with another program can use
        table.wait(RETRY)
        table.repair()


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except LoadError as failure:
        sys.exit(f"cannot load table {sys.argv[1]}: {failure}")

"""Packets for the tests of the Pod guard."""

import socket
import struct


def udp_packet(source: str, target: str, port: int, payload: bytes) -> bytes:
    """An IPv4 packet with a UDP datagram."""
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    header = struct.pack("!BBHIBBH", 0x45, 0, 28 + len(payload), 0, 64, socket.IPPROTO_UDP, 0) + addresses
    checksum = struct.pack("!H", -sum(struct.unpack("!10H", header)) % 0xFFFF)
    return header[:10] + checksum + header[12:] + struct.pack("!4H", 40000, port, 8 + len(payload), 0) + payload


def vxlan_frame(mac: str, packet: bytes) -> bytes:
    """The UDP payload that carries a packet to the flannel.1 device with this MAC address."""
    return bytes.fromhex(f"08000000 00000100 {mac.replace(':', '')} 020000000099 0800") + packet

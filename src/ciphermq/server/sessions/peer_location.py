"""Whether a client is on another machine than the broker, and so has a clock of its own."""

from __future__ import annotations

import socket
from ipaddress import IPv6Address, ip_address


def is_on_another_machine(peer: str) -> bool:
    """Whether a connection's `peer` is an IP address that doesn't belong to this machine.

    A client that connects over ZeroMQ has no IP address. It may be on this machine, so the result
    is false.
    """
    host = peer.rpartition(":")[0].strip("[]")
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return False
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if address.is_loopback:
        return False
    family = socket.AF_INET6 if isinstance(address, IPv6Address) else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket sends nothing, and only chooses a source address. If the
            # peer's address belongs to this machine, the source is that same address.
            probe.connect((str(address), 9))
            return ip_address(probe.getsockname()[0].partition("%")[0]) != address
    except OSError:
        return False

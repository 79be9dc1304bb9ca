"""Whether a client is on another machine than the broker, and so has a clock of its own."""

from __future__ import annotations

import socket
from ipaddress import IPv6Address, ip_address


def is_on_another_machine(peer: str) -> bool:
    """Whether a connection's `peer` is an IP address, and none of this machine's.

    A client that comes over ZeroMQ has no address, and may be anywhere.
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
            # This sends nothing. The route to an address of this machine begins at that address.
            probe.connect((str(address), 9))
            return ip_address(probe.getsockname()[0].partition("%")[0]) != address
    except OSError:
        return False

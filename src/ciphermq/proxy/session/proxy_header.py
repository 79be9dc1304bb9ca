"""The PROXY protocol, versions 1 and 2. The proxy reads a header from a load balancer to learn the
client's address, and sends one to backends that are configured for it.

https://www.haproxy.org/download/1.8/doc/proxy-protocol.txt
"""

from __future__ import annotations

import ipaddress
from typing import Final, NamedTuple

from ciphermq.errors import BadProxyHeader

SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
"""The first bytes of a version 2 header."""

_MOST_1: Final = 107
"""The longest version 1 header in bytes, with its line break (section 2.1)."""
_FIXED_2: Final = 16
"""The fixed part of a version 2 header in bytes. Two addresses follow, and up to 64 KiB of other
fields, such as the client's certificate, which are skipped."""
_SIZES: Final = {0x11: (4, 12), 0x21: (16, 36)}
"""The size of one address and of the whole address block, by the header's byte for family and
protocol (section 2.2).
"""


class ClientAddress(NamedTuple):
    """A client's address, and the address that it connected to."""

    address: str
    port: int
    to_address: str
    to_port: int


class HeaderReader:
    """Reads one PROXY header and not a byte more, because a TLS handshake may follow it.

    The caller first peeks (MSG_PEEK) at up to `most` bytes. `wants` then says how many of them to
    read from the socket and pass to `take`.
    """

    def __init__(self) -> None:
        self._bytes = b""  # the start of the header; later bytes are skipped
        self._taken = 0
        self.done = False
        self.source: ClientAddress | None = None
        """The client's address, or None if the header names no client (LOCAL or UNKNOWN)."""

    @property
    def most(self) -> int:
        """How many bytes to peek at."""
        if self._is_2():
            return _length(self._bytes) - self._taken
        return _MOST_1 + 1 - self._taken

    def wants(self, seen: bytes) -> int:
        """How many of the peeked bytes surely belong to the header.

        Raises `BadProxyHeader`.
        """
        held = self._bytes + seen[: _MOST_1 + 1]
        if SIGNATURE.startswith(held[:12]):
            return min(len(seen), _length(held) - self._taken)
        if not b"PROXY ".startswith(held[:6]):
            raise BadProxyHeader("no PROXY header: is the load balancer configured to send one?")
        end = held.find(b"\r\n")
        if end < 0 and len(held) >= _MOST_1:
            raise BadProxyHeader(f"a PROXY header of more than {_MOST_1} bytes")
        return len(seen) if end < 0 else end + 2 - len(self._bytes)

    def take(self, data: bytes) -> None:
        """Add bytes that were taken from the socket. Raises `BadProxyHeader`."""
        self._taken += len(data)
        self._bytes = held = (self._bytes + data)[: _MOST_1 + 1]
        if self._is_2():
            if self._taken >= _FIXED_2 and self._taken >= _length(held):
                self.source, self.done = _read_2(held), True
        elif held.endswith(b"\r\n") and held.startswith(b"PROXY"):
            self.source, self.done = _read_1(held), True

    def _is_2(self) -> bool:
        return bool(self._bytes) and SIGNATURE.startswith(self._bytes[:12])


def write(version: int, source: ClientAddress) -> bytes:
    """Return a PROXY header of this version (1 or 2) with the client's address."""
    address, to = _address(source.address), _address(source.to_address)
    if address.version != to.version:  # an IPv4 client on an IPv6 socket, or the reverse
        address, to = _six(address), _six(to)
    if version == 1:
        ports = f"{source.port} {source.to_port}"
        return f"PROXY TCP{address.version} {address} {to} {ports}\r\n".encode()
    block = b"".join(
        (
            address.packed,
            to.packed,
            source.port.to_bytes(2, "big"),
            source.to_port.to_bytes(2, "big"),
        )
    )
    family = 0x11 if address.version == 4 else 0x21
    return SIGNATURE + bytes((0x21, family)) + len(block).to_bytes(2, "big") + block


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address, dropping any link-local zone, which is valid only on this machine."""
    return ipaddress.ip_address(text.partition("%")[0])


def _length(held: bytes) -> int:
    """Return the length of the version 2 header that begins with the bytes `held`.

    If the length field hasn't arrived yet, return the length of the header's fixed part.
    """
    if len(held) < _FIXED_2:
        return _FIXED_2
    return _FIXED_2 + int.from_bytes(held[14:16], "big")


def _read_1(line: bytes) -> ClientAddress | None:
    words = line[:-2].split(b" ")
    if words[:2] == [b"PROXY", b"UNKNOWN"]:
        return None
    try:
        _, family, address, to, port, to_port = words
        version = {b"TCP4": 4, b"TCP6": 6}[family]
        # Refuse an IPv6 zone ("%eth0"): it is arbitrary text, and valid only on the sender's
        # machine.
        if b"%" in line:
            raise ValueError(line)
        addresses = [ipaddress.ip_address(one.decode("ascii")) for one in (address, to)]
        if any(one.version != version for one in addresses):
            raise ValueError(version)
        return ClientAddress(str(addresses[0]), _port(port), str(addresses[1]), _port(to_port))
    except ValueError, KeyError:
        raise BadProxyHeader(f"an invalid PROXY header: {line[:-2]!r}") from None


def _port(text: bytes) -> int:
    if not text.isdigit() or not 0 <= int(text) <= 65_535:
        raise ValueError(text)
    return int(text)


def _read_2(held: bytes) -> ClientAddress | None:
    command, family = held[12], held[13]
    if command not in (0x20, 0x21):
        raise BadProxyHeader(f"a PROXY header of version {command >> 4}, command {command & 15}")
    # The header names no client if its command is LOCAL (0x20), or its protocol is not TCP over IP.
    if command == 0x20 or family not in _SIZES:
        return None
    size, whole = _SIZES[family]
    block = held[_FIXED_2:]
    if _length(held) - _FIXED_2 < whole:
        raise BadProxyHeader("a PROXY header too short for its addresses")
    ports = block[2 * size : whole]
    return ClientAddress(
        str(ipaddress.ip_address(block[:size])),
        int.from_bytes(ports[:2], "big"),
        str(ipaddress.ip_address(block[size : 2 * size])),
        int.from_bytes(ports[2:], "big"),
    )


def _six(
    address: ipaddress.IPv4Address | ipaddress.IPv6Address,
) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    return ipaddress.ip_address(f"::ffff:{address}") if address.version == 4 else address

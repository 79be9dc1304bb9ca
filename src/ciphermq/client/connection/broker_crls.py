"""Gets all CRLs whose revocations count at a broker: those in use, and those that are set aside.

Each has a request of its own, since one CRL may fill an answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Any, Final

from ciphermq.errors import MalformedFrame, ResourceLimit
from ciphermq.protocol.cmq2.frames import CrlGet

_MAX_CRLS: Final = 32
"""A hostile broker could otherwise send new bytes for ever."""


async def fetch_all(request: Callable[..., Awaitable[Any]]) -> list[bytes]:
    """Return the broker's CRLs (DER, unverified), the newest one in use first.

    `request` is a connection's. Raises as it does, `MalformedFrame` or `ResourceLimit`.
    """
    found: dict[bytes, bytes] = {}
    while len(found) <= _MAX_CRLS:
        der = await request(CrlGet, known=tuple(found))
        if not isinstance(der, bytes):
            raise MalformedFrame("the broker's answer is no CRL")
        if (digest := sha256(der).digest()) in found:
            return list(found.values())
        found[digest] = der
    raise ResourceLimit(f"the broker has sent more than {_MAX_CRLS} CRLs")

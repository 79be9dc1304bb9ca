"""Fetches all of a broker's CRLs: those in use, and unused ones whose revocations still count.

Each CRL is fetched with its own request, because a single CRL may fill a whole answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Any, Final

from ciphermq.errors import MalformedFrame, ResourceLimit
from ciphermq.protocol.cmq2.frames import CrlGet

_MAX_CRLS: Final = 32
"""The most CRLs to fetch. Without a limit, a hostile broker could send new ones forever."""


async def fetch_all(request: Callable[..., Awaitable[Any]]) -> list[bytes]:
    """Return the broker's CRLs (DER, unverified), the newest one in use first.

    `request` is a connection's `request` method. Raises its errors, `MalformedFrame` or
    `ResourceLimit`.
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

"""Ends each connection when its client's certificate expires.

TLS checks dates only in the handshake. With ``tls.dedicated_issuer`` there may be no CRL, so expiry
may be the only way to shut a client out. Without this module, the thief of a private key could stay
connected for ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ciphermq._common import limits
from ciphermq.crypto.pki import dates, names
from ciphermq.server.client_session import ClientSession
from ciphermq.server.context import RECHECK_SLICE, ServerContext


async def end_expired_sessions(
    context: ServerContext, disconnect: Callable[[ClientSession, str], None]
) -> None:
    """Call `disconnect` once for each session whose certificate expires. Runs until cancelled."""
    expiries: dict[ClientSession, int] = {}
    ended: set[ClientSession] = set()
    while True:
        ended.intersection_update(context.sessions)
        known, expiries = expiries, {}
        for count, session in enumerate([one for one in context.sessions if one not in ended], 1):
            expiry_ms = known.get(session) or _expiry_ms(session)
            if context.now_ms() < expiry_ms:
                expiries[session] = expiry_ms
            else:
                ended.add(session)
                disconnect(session, f"its certificate expired on {dates.to_text(expiry_ms)}")
            if count % RECHECK_SLICE == 0:
                await asyncio.sleep(0)
        # Poll the wall clock. A timer for each session would fire at the wrong time after the clock
        # is set or the machine is suspended.
        now_ms = context.now_ms()
        next_ms = min([now_ms + limits.TRUST_POLL * 1000, *expiries.values()])
        await asyncio.sleep((next_ms - now_ms) / 1000)


def _expiry_ms(session: ClientSession) -> int:
    return dates.validity_ms(names.load(session.connection.peer_certificate))[1]

"""Gets the next CRL from the broker when the client's own has expired.

With an expired CRL the client can't check the broker's certificate, so TLS always refuses the
broker, and the client can't get the newer CRL. So the client makes one more connection, only for
that CRL. It checks the broker's CA and name as always, and its revocation by the expired
CRL. It accepts nothing there but a CRL that a trusted CA signed and that is newer than all
seen before. Then it connects again and checks the broker by the new CRL. An attacker with the key
of a revoked broker gains nothing: an old CRL is refused.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import partial
from typing import Any, Final

from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.pki import names
from ciphermq.errors import CipherMQError, ConnectionLost, ReceiverFault, refusal
from ciphermq.protocol.cmq2.frames import CrlGet, Error, Frame, Hello, Ok
from ciphermq.transport.dialler import dial
from ciphermq.transport.options import LinkOptions
from ciphermq.version import SOFTWARE

_REQUEST: Final = 1

_log = get_logger("client")


def have_ended(identity: Identity, now_ms: int) -> bool:
    """Whether a CRL of this identity has expired, by this machine's clock."""
    return any(now_ms > crl.next_update_ms for crl in identity.verifier.revocation_lists)


async def replace(
    identity: Identity, url: str, options: LinkOptions, *, limit: float, now_ms: int
) -> bool:
    """Install the broker's CRL where the client's own has expired, within `limit` seconds. Returns
    whether a new CRL was installed. Raises nothing: the caller already has the error of its
    connection."""
    try:
        if not await in_thread(have_ended, identity, now_ms):
            return False
        async with asyncio.timeout(limit):
            der = await _fetch(identity, url, options)
        installed = await in_thread(identity.install_crl, der)
    except (CipherMQError, OSError) as error:
        _log.warning("the expired CRL could not be replaced", error=str(error))
        return False
    if installed:
        _log.info("installed the broker's CRL: the old one had expired", url=url)
    return installed


async def _fetch(identity: Identity, url: str, options: LinkOptions) -> bytes:
    """Fetch the broker's CRL."""
    answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    link = await dial(
        url,
        await in_thread(_context, identity),
        hello=Hello(software=SOFTWARE),
        on_frame=partial(_heard, answer),
        on_lost=partial(_lost, answer),
        server_name=identity.server_name,
        options=options,
    )
    try:
        # The revocations in the expired CRL still hold.
        identity.verifier.check_not_revoked(names.load(link.peer_certificate))
        link.send(CrlGet(request=_REQUEST))
        return await answer
    finally:
        link.close()


def _context(identity: Identity) -> ssl.SSLContext:
    context = identity.ssl_context()
    context.verify_flags &= ~ssl.VERIFY_CRL_CHECK_LEAF
    return context


def _heard(answer: asyncio.Future[bytes], frame: Frame) -> None:
    if answer.done():
        return
    if isinstance(frame, Ok) and frame.request == _REQUEST:
        result: Any = frame.result
        if isinstance(result, bytes):
            answer.set_result(result)
        else:
            answer.set_exception(ReceiverFault("the broker's answer is no CRL"))
    elif isinstance(frame, Error) and frame.request == _REQUEST:
        answer.set_exception(refusal(frame.code, frame.message))


def _lost(answer: asyncio.Future[bytes], error: CipherMQError | None) -> None:
    if not answer.done():
        answer.set_exception(error or ConnectionLost("the broker closed the connection"))
        answer.exception()  # retrieved: the caller may have gone

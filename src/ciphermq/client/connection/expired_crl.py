"""Gets the next CRL from the broker when the client's own has expired, or is dated in the future.

With such a CRL the client can't check the broker's certificate, so TLS always refuses the broker,
and the client can't get the newer CRL. So the client makes a separate connection just for that CRL.
It checks the broker's CA and name as usual, and checks for revocation against the expired CRL. On
that connection it accepts only a CRL that a trusted CA has signed, and that is newer than all seen
before. Then it connects again, and checks the broker against the new CRL. An attacker with a
revoked broker's key gains nothing, because an old CRL is refused.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress

from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection import broker_crls
from ciphermq.client.connection.reconnect import is_outage
from ciphermq.client.connection.short_connection import ShortConnection, short_connection
from ciphermq.errors import (
    AccessRefused,
    CipherMQError,
    IdentityError,
    InternalError,
    ReceiverFault,
    ResourceLimit,
    StoreError,
    TlsFailed,
    WaitTimeout,
)
from ciphermq.identity.identity import Identity
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_errors import is_own_refusal

_log = get_logger("client")


def needs_another(identity: Identity, now_ms: int) -> bool:
    """Return whether one of the identity's CRLs has expired or is not valid yet at `now_ms`."""
    crls = identity.verifier.revocation_lists
    return any(crl.has_expired(now_ms) or crl.is_postdated(now_ms) for crl in crls)


async def replace(
    identity: Identity,
    url: str,
    options: LinkOptions,
    *,
    after: TlsFailed,
    limit: float,
    now_ms: int,
) -> bool:
    """Replace the client's expired CRL with the broker's CRL, within `limit` seconds.

    `after` is the error with which the ordinary connection has just failed.

    Returns whether a new CRL was installed. A temporary error, such as an outage, is raised. If it
    were swallowed, the caller would report the expired CRL as the cause, and wrongly suggest that
    an operator must act. Any other error becomes a `TlsFailed`, unless `Identity.check` finds a
    better explanation, such as a wrong clock.
    """
    try:
        if not await in_thread(needs_another, identity, now_ms):
            return False
        context = await in_thread(context_without_crl, identity)
        async with (
            asyncio.timeout(limit),
            short_connection(
                url,
                context,
                identity.verifier,
                server_name=identity.server_name,
                options=options,
                timeout=limit,
            ) as connection,
        ):
            installed = await install(identity, connection)
    except TimeoutError:
        raise WaitTimeout(f"the expired CRL was not replaced within {limit:g} s") from None
    except (CipherMQError, OSError) as error:
        if is_outage(error) or isinstance(error, InternalError | ResourceLimit):
            raise
        # Waiting doesn't help a client that the broker refuses. But it does help while the broker's
        # own CRL is outdated too, or while only one of several servers is faulty.
        is_refused = isinstance(error, AccessRefused) or is_own_refusal(error)
        if not is_refused:
            await in_thread(identity.check, now_ms)
        failure = TlsFailed(f"the expired CRL could not be replaced: {error}")
        failure.temporary = after.temporary and not is_refused
        raise failure from error
    if installed:
        _log.info("installed the broker's CRL: the old one had expired", url=url)
    return installed


async def install(identity: Identity, connection: ShortConnection) -> bool:
    """Install the broker's CRLs, and return whether any was new.

    Raises `ReceiverFault` if the broker's newest CRL is not acceptable.
    """
    newest, *others = await broker_crls.fetch_all(connection.request)
    is_new = await _install(identity, newest)
    for der in others:
        with suppress(ReceiverFault):
            # Skip a CRL that we can't accept: it may come from a CA that only the broker trusts.
            is_new |= await _install(identity, der)
    return is_new


async def _install(identity: Identity, der: bytes) -> bool:
    before = identity.verifier.revocation_lists
    try:
        return await in_thread(identity.install_crl, der)
    except (IdentityError, StoreError, OSError) as error:
        _log.warning("the broker's CRL can't be stored", error=str(error))
        return identity.verifier.revocation_lists is not before


def context_without_crl(identity: Identity) -> ssl.SSLContext:
    """Return the identity's TLS context, with OpenSSL's CRL check turned off."""
    context = identity.ssl_context()
    context.verify_flags &= ~ssl.VERIFY_CRL_CHECK_LEAF
    return context

"""Fetches a renewed certificate or CRL for an identity that must sign before it has connected.

Consider a job that adds messages to an encrypted Outbox, which needs a valid certificate, and only
then connects to send them. Once its certificate had expired, such a job would fail at each run,
before it reached the connection that renews the certificate.
"""

from __future__ import annotations

import asyncio
import os
from typing import Final
from weakref import WeakKeyDictionary

from ciphermq._common import clock
from ciphermq._common.process import greenlets, threads
from ciphermq.client.environment import URL_VARIABLE
from ciphermq.crypto.pki import dates
from ciphermq.errors import CertificateError, CipherMQError, ClockWrong
from ciphermq.identity import files, variable
from ciphermq.identity.identity import Identity
from ciphermq.transport.options import LinkOptions

_TIMEOUT: Final = 5.0
"""The timeout of one attempt, in seconds. It is short: the caller may be in a transaction."""
_PAUSE: Final = 60.0
"""Seconds between two attempts, so that an unreachable broker doesn't slow every call down."""

_next_attempt: WeakKeyDictionary[Identity, float] = WeakKeyDictionary()


def check_or_renew(identity: Identity) -> None:
    """Check the identity's certificate. If it is not valid, try to renew it through the broker.

    An identity that comes from a variable passes with an expired certificate, unless that is known
    to be revoked. Each new process starts with such a certificate, and must be able to add messages
    while the broker is down.
    """
    has_expired = clock.now_ms() >= dates.validity_ms(identity.certificate)[1]
    if has_expired and variable.is_unpacked(identity.path):
        if (revoked := identity.directory.revocation()) is not None:
            raise CertificateError(f"{revoked}: {files.ANOTHER_KEY.format(identity.name)}")
        return
    try:
        identity.check(clock.now_ms())
    except (CertificateError, ClockWrong) as error:
        if not identity.verifier.renews or identity.directory.revocation() is not None:
            raise
        now = clock.source.monotonic()
        if now < _next_attempt.get(identity, now):
            raise
        # Use another thread, because the caller's thread may already be running an event loop. If
        # uWSGI's master refuses that thread, the workers must not inherit a pause.
        pool = threads.standard_pool(1, "ciphermq renewal")
        _next_attempt[identity] = now + _PAUSE
        try:
            with pool:
                pool.submit(_fetch, identity).result()
        except (CipherMQError, OSError) as failure:
            raise type(error)(
                f"{error}. The broker could not be asked for newer files "
                f"({str(failure) or 'no answer'}): set {URL_VARIABLE} if it has another address, "
                "or run `ciphermq keys renew` here"
            ) from failure
        identity.check(clock.now_ms())


def _fetch(identity: Identity) -> None:
    from ciphermq.client.renewal.self_renewal import SelfRenewal

    url = os.environ.get(URL_VARIABLE) or identity.url
    work = SelfRenewal(identity).recover(url, LinkOptions(), _TIMEOUT)
    with asyncio.Runner(loop_factory=greenlets.new_event_loop) as runner:
        runner.run(asyncio.wait_for(work, _TIMEOUT))

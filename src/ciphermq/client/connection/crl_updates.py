"""Updates the CRLs of a client and of its broker to the newest that either has seen.

The client trusts neither the broker nor other clients for CRLs. It installs a CRL only if one of
the identity's CAs has signed it, and it is newer than every CRL that the identity has seen.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from ciphermq._common.clock import from_source
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection import broker_crls
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.crypto.pki.crl import RevocationList, crl_digest
from ciphermq.errors import (
    CipherMQError,
    IdentityError,
    NotFound,
    ReceiverFault,
    Refused,
    RevocationListStale,
    StoreError,
)
from ciphermq.identity.identity import Identity
from ciphermq.protocol.body import Messages
from ciphermq.protocol.cmq2 import frames

CRL_POLL: Final = 20.0  # limit
"""How often a connected client asks the broker for a new CRL. If there is none, the answer is
empty.
"""

_FETCH_INTERVAL: Final = 60.0
"""The minimum seconds between two fetches that a newer CRL number in a batch triggers.

A sender can claim any number, so without this limit it could cause a fetch with every batch.
"""

_log = get_logger("client")


class CrlUpdates:
    """The exchange of CRLs between one client, its broker and its senders."""

    def __init__(
        self,
        identity: Identity,
        connected: Callable[[], Awaitable[BrokerConnection]],
        clock: Callable[[], float] = time.monotonic,
        *,
        on_newer: Callable[[], None],
    ) -> None:
        """`connected` waits for the client's connection. `on_newer` is called when the client has
        begun to use a newer CRL."""
        self._on_newer = on_newer
        self._identity = identity
        self._connected = connected
        self._clock = from_source(clock)
        self._next_fetch = 0.0
        self._fetched: set[bytes] = set()
        """The digests of the CRLs that the last fetch returned. We report them to the broker as
        known, so that a CRL that we have refused isn't fetched again at every poll.
        """

    # --- with the broker ----------------------------------------------------------------------

    async def fetch(self, connection: BrokerConnection | None = None) -> bool:
        """Merge the broker's CRLs with this client's, and return whether any was new."""
        connection = connection or await self._connected()
        try:
            ders = await broker_crls.fetch_all(connection.request)
        except NotFound:
            if self._identity.verifier.dedicated:
                return False
            raise
        is_new = False
        for der in ders:
            is_new |= await self._install(der, is_newest=der is ders[0])
        self._fetched = set(map(crl_digest, ders))
        await self._send_same_numbers(connection, ders)
        return is_new

    async def watch(self) -> None:
        """Poll the broker for new CRLs and install them, until cancelled."""
        while True:
            await asyncio.sleep(CRL_POLL)
            await self._try_to_poll()

    async def catch_up(self, limit: float) -> None:
        """Take over a newer CRL from the identity's directory or the broker, ahead of the poll.

        A source that fails is skipped, and so is a broker that takes longer than `limit` seconds.
        """
        with suppress(CipherMQError, OSError):
            await self._update(self._identity.refresh)
        with suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await self._try_to_poll()

    async def _try_to_poll(self) -> None:
        try:
            await self._poll(await self._connected())
        except (CipherMQError, OSError) as error:
            # If the failure lasts, the hourly CRL exchange reports it.
            _log.debug("the broker was not asked for a new CRL", error=str(error))

    async def _poll(self, connection: BrokerConnection) -> None:
        known = self._fetched.union(crl_digest(crl.der) for crl in self._parts())
        der = await connection.request(frames.CrlGet, known=tuple(sorted(known)), only_new=True)
        if der and crl_digest(der) not in known:
            await self.fetch(connection)

    async def _install(self, der: bytes, *, is_newest: bool) -> bool:
        before = self._identity.verifier.revocation_lists
        try:
            return await self._update(partial(self._identity.install_crl, der))
        except ReceiverFault as error:
            # The broker's other CRLs may come from CAs that only the broker trusts. So only a
            # refusal of the newest CRL deserves a warning.
            log = _log.warning if is_newest else _log.debug
            log("the broker's CRL was not accepted", error=str(error))
            return False
        except (IdentityError, StoreError, OSError) as error:
            # A full disk must not stop a client. The CRL is in use although it wasn't stored.
            _log.warning("the broker's CRL can't be stored", error=str(error))
            return self._identity.verifier.revocation_lists is not before

    async def _update(self, change: Callable[[], bool]) -> bool:
        """Run `change` in a thread, and call `on_newer` if the CRLs in use have changed.

        They can change even if `change` raises, because a CRL is used although storing it failed.
        """
        before = self._contents()
        try:
            return await in_thread(change)
        finally:
            # While the file of CRLs is missing, each refresh makes new objects for the same CRLs.
            # The jobs that `on_newer` starts refresh too. So if we compared those objects, the jobs
            # would start each other without a pause.
            if self._contents() != before:
                self._on_newer()

    def _contents(self) -> set[tuple[bytes, ...]]:
        return {tuple(crl.ders) for crl in self._identity.verifier.revocation_lists}

    async def compare(self, connection: BrokerConnection) -> None:
        """On a new connection, compare CRL numbers with the broker, and exchange newer CRLs."""
        hello, own = connection.hello, self._identity.verifier.crl_number
        if hello.crl_number > own or hello.crl_number == frames.LARGEST_NUMBER:
            await self.fetch(connection)
        if hello.takes_crls:
            await self.send_newer(connection)
        elif 0 < hello.crl_number < min(own, frames.LARGEST_NUMBER):
            _log.warning(
                "the broker has an older CRL than this client, and admits clients that were "
                "revoked since: give it the CA's crl.pem",
                broker=hello.crl_number,
                client=own,
            )

    async def send_newer(self, connection: BrokerConnection) -> None:
        """Send the broker each of our CRLs that is newer than the one it reported in its HELLO.

        A broker falls behind, for example, when it is restored from a backup.
        """
        offered = connection.hello.takes_crls
        for crl in self._parts():
            if crl.number > offered.get(crl.issuer_id, crl.number):
                await self._put(connection, crl)

    async def _send_same_numbers(
        self, connection: BrokerConnection, theirs: Collection[bytes]
    ) -> None:
        """Send the broker each CRL that has the same number as the broker's, but other content.

        A CA that was restored from a backup can issue two CRLs with the same number. The broker's
        HELLO reports only numbers, so we also compare with `theirs`, the broker's CRLs in DER.
        """
        offered = connection.hello.takes_crls
        for crl in self._parts():
            if crl.number == offered.get(crl.issuer_id) and crl.der not in theirs:
                await self._put(connection, crl)

    def _parts(self) -> list[RevocationList]:
        return [part for each in self._identity.verifier.revocation_lists for part in each.parts]

    async def _put(self, connection: BrokerConnection, crl: RevocationList) -> None:
        try:
            if await connection.request(frames.CrlPut, crl=crl.der):
                _log.info("the broker took this client's newer CRL", number=crl.number)
        except Refused as error:
            _log.warning(
                "the broker has an older CRL than this client, and refused to use the newer one",
                number=crl.number,
                reason=str(error),
            )

    # --- from senders -------------------------------------------------------------------------

    async def learn_from(self, messages: Messages, sender: str) -> None:
        """Update our CRLs from a received batch.

        Install the CRL that the batch carries, if any. If the batch says that its sender has a
        newer CRL than ours, try to fetch that from the broker.

        Never raises, because a problem with a CRL is no reason to refuse a genuine batch.
        """
        if messages.revocation_list is not None:
            await self.install_forwarded(messages.revocation_list)
        numbers = messages.crl_numbers
        if not numbers or not self._is_behind(numbers) or self._clock() < self._next_fetch:
            return
        self._next_fetch = self._clock() + _FETCH_INTERVAL
        reason = "the broker has no newer one, or hides it"
        try:
            # Another process of this identity may have installed the newer CRL already.
            await self._update(self._identity.refresh)
            if self._is_behind(numbers):
                await self.fetch()
        except (CipherMQError, OSError) as error:
            reason = str(error)
        if self._is_behind(numbers):
            _log.warning(
                "a sender has a newer CRL, which this client can't get: it may accept revoked "
                "senders. Give it the CA's crl.pem",
                sender=sender,
                theirs=max(numbers.values()),
                ours=self._identity.verifier.crl_number,
                reason=reason,
            )

    def _is_behind(self, numbers: Mapping[str, int]) -> bool:
        return any(
            numbers.get(crl.issuer_id, 0) > crl.number
            for crl in self._identity.verifier.revocation_lists
        )

    async def install_forwarded(self, der: bytes) -> None:
        """Install a CRL that another client has forwarded, if it is newer."""
        verifier = self._identity.verifier
        if any(der == crl.der for crl in verifier.revocation_lists):
            return

        try:
            if await self._update(partial(self._identity.install_crl, der)):
                _log.info(
                    "installed a CRL that came with a message",
                    client=self._identity.name,
                )
        except (CipherMQError, OSError) as error:
            # A message that has waited in its queue may carry an older CRL. That is normal, and no
            # sign of a replay.
            is_older = isinstance(error, RevocationListStale) and self._is_genuine(der)
            log = _log.debug if is_older else _log.info
            log("a CRL that came with a message was not accepted", error=str(error))

    def _is_genuine(self, der: bytes) -> bool:
        try:
            RevocationList(der, self._identity.verifier.authorities)
        except RevocationListStale:
            return False
        return True

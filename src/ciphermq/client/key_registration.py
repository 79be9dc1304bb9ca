"""Uploads a client's key record (its signed public key) to the broker, and keeps it up to date."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from cryptography import x509

from ciphermq._common import limits
from ciphermq._common.clock import RemoteClock, now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.alerts import ClientAlerts
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.crypto import current_key, key_records
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    IdentityError,
    KeyRecordExpired,
    KeyRecordNotYetValid,
    KeyRecordRevoked,
    NotFound,
    PreconditionFailed,
    StoreError,
    UntrustedSender,
    WaitTimeout,
)
from ciphermq.identity import replaced_keys
from ciphermq.identity.identity import Identity
from ciphermq.protocol import keyrecord
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.protocol.signedrecord import MAX_VERSION, SignedRecord

_CONFLICT_RETRIES: Final = 8
"""How often a registration is retried after another process of the same identity has registered a
newer record. This lets that many processes start at the same time.
"""

_MAX_PLAUSIBLE_VERSION: Final = MAX_VERSION // 2
"""The highest version of a key record at the broker that this client will try to supersede, by
signing a record with a still higher version.

Versions are timestamps, so only a thief of the identity's key would sign a version above this
limit. If the client went on from such a version, it could run out of versions, even for the keys
that the identity gets after the theft.
"""

_log = get_logger("client")
_user_log = get_logger("client.connection")
"""The logger whose messages the command line shows to the user."""


class KeyRegistration:
    """Registers the key record of one client."""

    def __init__(
        self,
        identity: Identity,
        repeat: Callable[[Callable[[BrokerConnection], Awaitable[Any]]], Awaitable[Any]],
        on_registered: Callable[[], None],
        alerts: ClientAlerts,
    ) -> None:
        """`repeat` calls a function with the client's connection, and retries it on later
        connections until the request timeout. `on_registered` is called after each registration.
        """
        self._identity = identity
        self._repeat = repeat
        self._on_registered = on_registered
        self._alerts = alerts
        self._registered: BrokerConnection | None = None
        self._registering = asyncio.Lock()
        self._is_wanted = False
        self._crls = identity.verifier.revocation_lists
        """The CRLs that this client had when it last compared its record with the broker's."""
        self.receives = False
        """Whether the client has begun to receive, so that others need its record."""
        self.replaced_by: x509.Certificate | None = None
        """The certificate of the later key that the broker had at the last registration, or None if
        this copy's certificate key was current.
        """

    async def renew(self) -> None:
        """Register the newest record, if this client has registered one before."""
        if self._is_wanted:
            await self.register_key()

    async def renew_after_new_crl(self) -> None:
        """Register the key record again if the CRLs have changed since the last registration.

        The broker's record may be from another copy of this identity, whose key the new CRL
        revokes. Nobody can send to this identity then, until we register our record.
        """
        if self._crls != self._identity.verifier.revocation_lists:
            await self.renew()

    async def register(self, connection: BrokerConnection) -> None:
        """Register this client's newest key record, once for each connection.

        Receivers need this, because registering also creates the inbox queue.
        """
        self.receives = True
        async with self._registering:
            if self._registered is not connection:
                await self.register_key(connection)
                self._registered = connection

    async def be_registered(self) -> None:
        """Register the key record, retrying until the request timeout."""
        await self._repeat(self.register)

    async def register_key(self, connection: BrokerConnection | None = None) -> bytes:
        """Register this client's key record, renewed if needed, and return the broker's record.

        If another copy of the identity has registered a later certificate key, that copy's record
        stays. This is no error, because an old worker must keep running during a deploy.

        Without a `connection`, the registration uses the client's current connection, and is
        retried on later ones until the request timeout.
        """
        self._is_wanted = True
        if connection is None:
            return await self._register_key_on_any()
        for _ in range(_CONFLICT_RETRIES):
            # The broker refuses if another process of this identity has just registered a newer
            # record.
            with suppress(PreconditionFailed):
                return await self._register_key(connection)
        return await self._register_key(connection)

    async def _register_key_on_any(self) -> bytes:
        lost: ConnectionLost | None = None

        async def attempt(connection: BrokerConnection) -> bytes:
            nonlocal lost
            try:
                return await self.register_key(connection)
            except ConnectionLost as error:
                lost = error
                raise

        try:
            record: bytes = await self._repeat(attempt)
        except WaitTimeout:
            if lost is None:
                raise
            # Raise the earlier `ConnectionLost`, which says that the record may have been
            # registered.
            raise lost from None
        return record

    async def _register_key(self, connection: BrokerConnection) -> bytes:
        crls = self._identity.verifier.revocation_lists
        record = await in_thread(self._identity.key_record, now_ms())
        try:
            known: bytes = await connection.request(frames.KeyGet, client=self._identity.name)
        except NotFound:
            known = b""
        if known:
            await in_thread(self._identity.keys.note_offer, known)
            record = await in_thread(self._newest_record, record, known, connection.clock)
        if known != record:
            # Another copy may register a later key after our request above. The broker then keeps
            # that copy's record, and answers with it.
            kept = await connection.request(frames.KeyPut, record=record)
            if not kept:
                _log.info("registered the key record", client=self._identity.name)
            elif replaced_keys.later_certificate(self._identity, kept):
                record = kept
            else:
                _user_log.warning(
                    "the key record is not registered yet, because the broker still accepts a "
                    "later certificate that is revoked or has expired: give the broker the newest "
                    "CRL, and check its clock"
                )
        self._note_current_key(record)
        self._crls = crls
        self._on_registered()
        # After a deploy is rolled back, only this copy runs. It counts as ready while its jobs
        # wait for the later key, so a line in its log isn't enough.
        await self._alerts.set("replaced_key", active=self.replaced_by is not None)
        return record

    def _note_current_key(self, registered: bytes) -> None:
        """Note whether the broker's record has a later certificate key, and warn once if so."""
        later = replaced_keys.later_certificate(self._identity, registered)
        if later is not None and self.replaced_by is None:
            _user_log.warning(replaced_keys.explain(self._identity, later))
        self.replaced_by = later

    def _newest_record(self, record: bytes, known: bytes, broker_clock: RemoteClock) -> bytes:
        """Return the record that the broker should have.

        That is our `record`, unless another machine with a copy of this identity has since
        registered `known`, the broker's record.

        Raises `IdentityError` if `known` is newer, and is for a sealing key that this copy lacks,
        unless one of the two copies has replaced the other's certificate key.
        """
        if known == record or replaced_keys.later_certificate(self._identity, known):
            return known
        if self._is_of_replaced_key(known):
            # A broker with `tls.dedicated_issuer` demands a higher version. A thief of the replaced
            # key could have chosen any version, so we outbid only what a clock can have given.
            version = keyrecord.parse(known).record.version
            return self._successor(record, min(version, now_ms() + limits.CLOCK_SKEW * 1000))
        try:
            newest = self._identity.accept(known, self._identity.name, now_ms())
        except StoreError:
            raise
        except KeyRecordExpired:
            # The broker's record has expired, but its version may still be higher than ours:
            # versions are timestamps, and another copy of this identity may have had its clock
            # ahead. If this identity has signed the broker's record, our next record must exceed
            # that version.
            signed = keyrecord.parse(known)
            is_own = key_records.is_signed_by(signed, self._identity.certificate)
            is_own = is_own or self._is_of_former_key(signed)
            return self._successor(record, signed.record.version) if is_own else record
        except KeyRecordNotYetValid:
            # The broker's record is dated in the future. We replace it with a higher version only
            # if our clock is right and we have the private key for the public key in that record.
            # Otherwise this copy of the identity could replace a newer key with a former one.
            broker_clock.check(now_ms())
            signed = keyrecord.parse(known)
            said = signed.record
            is_own = key_records.is_signed_by(signed, self._identity.certificate)
            if is_own and self._identity.keys.look_ahead(said.key_id, said.not_before_ms):
                return self._successor(record, said.version)
            return record
        except KeyRecordRevoked:
            # Another copy has signed its record with a certificate that is revoked now. The broker
            # may lack the CRL, and still demand a higher version. A thief of the revoked key could
            # have chosen any version, so we outbid that record only up to the current time.
            return self._successor(record, min(keyrecord.parse(known).record.version, now_ms()))
        except CipherMQError:
            return record  # the broker's record is not a valid one of this identity
        return self._choose(record, known, newest)

    def _choose(self, record: bytes, known: bytes, newest: VerifiedRecord) -> bytes:
        """Return the record that the broker should have, given that its record `known` is valid.

        `record` is our own record, and `newest` is the verified content of `known`.
        """
        if (keys := self._identity.scheduled_keys) is not None:
            stays = keys.prefers(newest, record)
            return known if stays else self._successor(record, newest.version)
        if newest.version <= keyrecord.parse(record).record.version:
            return record
        if newest.key_id == self._identity.current_key.key_id:
            # Our record and the broker's are for the same key. But the broker's comes from another
            # copy of the identity, which may have an older certificate. That record then expires
            # earlier than ours, because a record expires with its certificate.
            own = keyrecord.parse(record).record
            same = newest.certificate_sha256 == own.certificate_sha256
            if same or newest.not_after_ms >= own.not_after_ms:
                return known
            return self._successor(record, newest.version)
        # Another process of this identity may have made the key that the broker's record names.
        self._identity.keys.reload()
        if newest.key_id in self._identity.keyring:
            # The broker's record is for a former key, which our current key has replaced.
            return self._successor(record, newest.version)
        raise IdentityError(
            f"another copy of {self._identity.name!r} has made a newer key, which is not in "
            f"{self._identity.path}: copy the identity from that machine again (`ciphermq identity "
            "export`), or run `ciphermq keys renew` here to return to this key"
        )

    def _is_of_replaced_key(self, known: bytes) -> bool:
        """Return whether our certificate key has replaced the key that has signed `known`.

        An identity that was made again after the loss of its keys has none of the former seeds. The
        broker's record must not count as the work of another copy then.
        """
        identity = self._identity
        theirs = current_key.signer_of(known, identity.name)
        return theirs is not None and current_key.has_replaced(
            identity.certificate, theirs, identity.verifier, now_ms()
        )

    def _is_of_former_key(self, signed: SignedRecord[KeyRecord]) -> bool:
        """Return whether an expired record was signed with this client's former certificate key.

        This matters only with the setting `dedicated_issuer`, which lets a client's certificate key
        change. Senders then require the record versions to keep rising from one key to the next.
        """
        identity, said = self._identity, signed.record
        if not identity.settings.dedicated_issuer or said.version > _MAX_PLAUSIBLE_VERSION:
            return False
        try:
            signer = identity.verifier.check_signer(signed.chain, said.not_before_ms, now_ms())
        except UntrustedSender:
            return False
        is_signed = signer.verifies(signed.signature, keyrecord.signed_bytes(signed.body))
        return is_signed and signer.client_id == identity.name

    def _successor(self, record: bytes, version: int) -> bytes:
        """Return `record` if its version exceeds `version`, or else a new record that does."""
        if keyrecord.parse(record).record.version > version:
            return record
        if version > _MAX_PLAUSIBLE_VERSION:
            name = self._identity.name
            raise IdentityError(
                f"the key of {name!r} has signed a key record with a version that no clock gives, "
                "so that key is stolen: run "
                f"`ciphermq ca revoke {shell_words(name)} --reason keyCompromise` where the CA "
                "is, and make new keys"
            )
        return self._identity.make_key_record(now_ms(), after=version)

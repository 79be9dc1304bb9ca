"""Verifies and caches the key records (signed public keys) of clients and groups.

The records come from a folder, a web server or a broker, none of which is trusted.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ciphermq._common import limits
from ciphermq._common.clock import SteadyClock, now_ms
from ciphermq._common.process import uwsgi
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.amqp.expiry import ExpiryWatch
from ciphermq.amqp.records import BrokerRecords, FolderRecords, RecordSource, source_of
from ciphermq.client.environment import load_identity
from ciphermq.client.peer_keys import own_groups
from ciphermq.crypto import fips
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.sealing.groups import open_keys
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import (
    CipherMQError,
    KeyMissing,
    KeyRecordError,
    KeyRecordExpired,
    KeyRecordRevoked,
    NotForThisReceiver,
    RevocationListStale,
    UnknownKey,
    UnknownReceiver,
)
from ciphermq.identity import replaced_keys, variable
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord, ids
from ciphermq.protocol.envelope import ReceiverRef

_NOT_RENEWED = "a key record can't be renewed"

_log = get_logger("amqp")


class _CachedRecord(NamedTuple):
    key: ReceiverKey
    record: bytes
    members: tuple[str, ...]
    """The names of the group's members. If the record is a client's, only that client's name."""
    keyring: Keyring | None
    """The group's private keys if this identity is a member, and otherwise None."""
    certificates: tuple[int, ...]
    """The serial numbers of the certificates of the members that got the group's current key."""
    fetched_ms: int
    state: object
    """The value of `Directory.state` when the record was verified.

    If that value changes, the record must be verified again.
    """


class Directory:
    """A cache of verified key records. Its methods may block while they fetch a record, so don't
    call them in an event loop.
    """

    def __init__(self, identity: Identity, source: RecordSource) -> None:
        self.identity = identity
        self.generation = 0
        """A counter that invalidates the caches whenever it is incremented.

        It is incremented when the identity's files change, when a cached group record changes, and
        when a newer CRL can't be stored. The counter is part of `state`. So after an increment, the
        cached key records are verified again, and sealers replace their encryption keys.
        """
        self.has_fetched_crls = False
        """Whether the record source's CRLs have been fetched and installed at least once."""
        self.expiry = ExpiryWatch(identity, exported=not isinstance(source, BrokerRecords))
        self._source = source
        self._export_outage = OutageLog(_log, "the exported key record is renewed again")
        self._record_outage = OutageLog(_log, "key records can be renewed again")
        self._crl_outage = OutageLog(_log, "CRLs can be fetched again")
        self._state_failing = False
        self._known: dict[str, _CachedRecord] = {}
        self._clock = SteadyClock()  # this clock also runs while the machine is suspended

    @property
    def state(self) -> object:
        """A value that changes whenever cached key records and keys must be verified again.

        The value includes the CRLs themselves, because they can change without this object's
        knowledge. A client or another `Directory` with the same identity can install CRLs, and so
        can the connection that fetches records from a broker.
        """
        return self.generation, self.identity.verifier.revocation_lists

    def refresh(self) -> None:
        """Bring the identity's files, its CRLs and its published key record up to date.

        This reloads renewed files, installs newer CRLs from the record source, and renews the
        identity's own record there. It warns if the certificate or a CRL expires soon. It raises
        the errors of `Identity.refresh`, but only logs that the source is unavailable.
        """
        fault = self.identity.directory.state_warning()
        if fault and not self._state_failing:
            _log.error(fault, alert="state_directory")
        self._state_failing = fault is not None
        try:
            if self.identity.refresh():
                self.generation += 1
        # Install newer CRLs even if the identity's certificate can't be loaded, for example because
        # it is half copied. Revocations must take effect regardless.
        finally:
            self._install_crls()
            self.expiry.check_identity()
        self._renew_own_record()

    def check_expiry(self, names: Iterable[str]) -> None:
        """Warn if the record of one of these clients or groups expires soon, even if no message
        needs it now."""
        for name in filter(self.expiry.is_due, names):
            # Ignore a missing record or an unavailable source here. Those errors are reported when
            # a message needs the record.
            with suppress(CipherMQError):
                self.expiry.note_record(name, self._source.record(name))

    def _renew_own_record(self) -> None:
        """Keep the identity's own key record up to date, if the records come from a folder.

        The other sources of key records need nothing here. If the source is a broker, each request
        for CRLs (in `_install_crls`) also registers the record there. If it is a web server, it
        can't be written to.
        """
        if not isinstance(self._source, FolderRecords):
            return
        name = self.identity.name
        try:
            if self._source.renew_own_record(self.identity):
                _log.info("renewed the exported key record", name=name)
        except CipherMQError as error:
            # The error names its own remedy, which may be to export from another machine.
            self._export_outage.warning(
                "the exported key record can't be renewed here", name=name, reason=str(error)
            )
        except OSError as error:
            self._export_outage.warning(
                "the exported key record can't be renewed here",
                name=name,
                reason=str(error),
                remedy="run `ciphermq keys export` again where the folder can be written",
            )
        else:
            self._export_outage.end()

    def refresh_groups(self) -> None:
        """Fetch the records of the cached groups again, to notice when a member is removed.

        If a group has changed, the property `state` changes, which makes sealers replace their
        encryption keys. A failure is only logged, and the cached record stays valid for its usual
        time.
        """
        for name, known in dict(self._known).items():
            if not ids.group_owner(name):
                continue
            try:
                if (record := self._source.record(name)) != known.record:
                    self._accept(name, record, self._clock())
            except UnknownReceiver:
                continue  # the group was deleted; that is reported if it is used again
            except CipherMQError as error:
                self._record_outage.warning(_NOT_RENEWED, name=name, reason=str(error))
            else:
                self._record_outage.end()

    def _install_crls(self) -> None:
        if isinstance(self._source, BrokerRecords):
            # Asking a broker needs a thread. If a refusal passed for an outage, uWSGI's workers
            # would inherit a cache that counts as refreshed, and would fetch no CRLs for minutes.
            uwsgi.check_thread_start()
        try:
            found = self._source.revocation_lists()
        except CipherMQError as error:
            self._crl_outage.warning("newer CRLs can't be fetched", reason=str(error))
            return
        self._crl_outage.end()
        for der in found:
            try:
                self.identity.install_crl(der)
            except RevocationListStale:
                continue  # the CRL is older than ours, is another CA's, or is unusable
            except Exception:
                # A newer CRL exists but can't be stored. It may revoke a receiver, so invalidate
                # the cached keys that encrypt messages: none may be used until the CRL is
                # installed.
                self.generation += 1
                raise
        # A folder that is not mounted yet is empty, so a fetch without any CRL doesn't count.
        self.has_fetched_crls |= bool(found)

    def keys(self, names: Iterable[str]) -> list[ReceiverKey]:
        """Return the public keys of these receivers. Raises `KeyRecordError`, or the source's
        error.
        """
        found = [self._get(name) for name in names]
        crls = self.identity.verifier.revocation_lists
        for known in found:
            if ids.group_owner(known.key.client) == self.identity.name:
                own_groups.check(self.identity, grouprecord.parse(known.record).record)
            if any(not crl.serials.isdisjoint(known.certificates) for crl in crls):
                group = known.key.client
                raise KeyRecordRevoked(
                    f"a revoked certificate was given the current key of the group {group!r}: "
                    f"nothing is sealed to it until {ids.group_owner(group)!r} has run `ciphermq "
                    "groups renew`, and the new record is among the keys"
                )
        return [known.key for known in found]

    def may_send(self, sender: str, allowed: Iterable[str]) -> bool:
        """Return whether `sender` is one of the `allowed` clients, or a member of an allowed
        group.
        """
        names = tuple(allowed)
        return sender in names or any(
            sender in self._get(name).members for name in names if ids.group_owner(name)
        )

    def keyring(self, receivers: Iterable[ReceiverRef]) -> tuple[str, Keyring]:
        """Return the name and the private keys with which this identity can open a batch.

        The batch's `receivers` must include this identity or a group that it belongs to. Otherwise
        this raises `NotForThisReceiver`. It raises `UnknownKey` if the batch is sealed to a key
        that the receiver never had or has deleted, and `KeyMissing` if the key may exist, but not
        on this machine.
        """
        refs = {ref.client: ref for ref in receivers}
        own = self.identity.name
        if own in refs:
            return own, self._own_keyring(refs[own])
        for name, ref in refs.items():
            if ids.group_owner(name) is None:
                continue
            try:
                known = self._get(name)
            except KeyRecordError:
                # This group's record can't be used. If this identity may belong to the group, raise
                # the error, which stops the consumer. Otherwise skip the group: a sender can name
                # any group as a receiver, and must not be able to stop the consumer that way.
                if self._may_be_member(name):
                    raise
                continue
            if known.keyring is not None and ref.key_id not in known.keyring:
                known = self._fetch(name)
            if known.keyring is None:
                continue
            if ref.key_id not in known.keyring:
                raise KeyMissing(
                    f"{own!r} lacks a key of the group {name!r}: its newest record is not at the "
                    "place where this identity gets key records"
                )
            return name, known.keyring
        raise NotForThisReceiver(f"the message was sealed for {', '.join(refs)}; this is {own}")

    def _may_be_member(self, group: str) -> bool:
        """Return whether this identity may belong to a group whose record can't be used.

        The caller has a message that is sealed for this group. If the answer is true, the caller
        stops the consumer, and otherwise it ignores the group. Neither outcome grants any access,
        so this method reads the record without verifying it.
        """
        if (known := self._known.get(group)) is not None and known.keyring is not None:
            return True
        try:
            record = grouprecord.parse(self._source.record(group)).record
        except UnknownReceiver:
            return known is None and self.identity.trust.known(group) is not None
        return record.member(self.identity.name) is not None

    def _own_keyring(self, ref: ReceiverRef) -> Keyring:
        keys = self.identity.keys
        if ref.key_id in keys.keyring:
            return keys.keyring
        keys.reload()  # another process with this identity may have created the key
        if ref.key_id not in keys.keyring and not keys.lost():
            # The message is sealed to a key that this machine doesn't have. Normally that is this
            # machine's fault, and stops the consumer. But if the machine has lost no key and has
            # the identity's newest published key, the missing key was invented by the sender or
            # deleted on purpose. Then raise `UnknownKey`, which rejects only this message, so that
            # a sender can't stop the consumer.
            record = self._source.record(ref.client)
            if replaced_keys.later_certificate(self.identity, record):
                raise KeyMissing(
                    f"another copy of {ref.client!r} has a new key, so the message stays in its "
                    "queue for that copy: give this copy the new key"
                )
            newest = self._accept(ref.client, record, self._clock()).key.key_id
            if newest in keys.keyring:
                raise UnknownKey(
                    f"the message is sealed to a key that {ref.client!r} never had, or has deleted"
                )
        return keys.keyring

    def _get(self, name: str) -> _CachedRecord:
        known = self._known.get(name)
        if known is None:
            return self._fetch(name)
        fresh = self._clock() - known.fetched_ms < limits.KEY_CACHE_LIFETIME * 1000
        if fresh and known.state == self.state:
            return known
        try:
            record = self._source.record(name)
        except KeyRecordError:
            raise
        except CipherMQError as error:
            # The source is unavailable, so use the cached record, but verify it again. Otherwise an
            # attacker who can block the source could keep a revoked key in use.
            self._record_outage.warning(_NOT_RENEWED, name=name, reason=str(error))
            return self._accept(name, known.record, known.fetched_ms)
        self._record_outage.end()
        return self._accept(name, record, self._clock())

    def _fetch(self, name: str) -> _CachedRecord:
        return self._accept(name, self._source.record(name), self._clock())

    def _accept(self, name: str, data: bytes, fetched_ms: int) -> _CachedRecord:
        """Verify a record and cache it, and warn if it expires soon."""
        self.expiry.note_record(name, data)
        try:
            return self._verify_and_cache(name, data, fetched_ms)
        except KeyRecordExpired as error:
            raise self.expiry.record_error(name, error) from None
        except RevocationListStale as error:
            raise self.expiry.crl_error(error) from None

    def _verify_and_cache(self, name: str, data: bytes, fetched_ms: int) -> _CachedRecord:
        identity, state = self.identity, self.state
        if ids.group_owner(name) is None:
            record = replaced_keys.accept_for_sealing(identity, data, name, now_ms())
            key = ReceiverKey(name, record.key_id, record.suite, record.public_key)
            found = _CachedRecord(key, data, (name,), None, (), fetched_ms, state)
        else:
            group = identity.accept_group(data, name, now_ms())
            key = ReceiverKey(name, group.key_id, group.suite, group.public_key)
            keyring = None
            member = group.member(identity.name)
            if member is not None and member.secret is not None:
                if member.secret.key_id not in identity.keyring:
                    # The group's secret is encrypted for one of this identity's keys, but that key
                    # is not loaded. Another process may have created the key, so reload the key
                    # files.
                    identity.keys.reload()
                own = identity.keyring.find(member.secret.key_id)
                opened = open_keys(group, identity.name, member.secret, own)
                keyring = Keyring(each.opener() for each in opened if fips.allows(each.suite))
            found = _CachedRecord(
                key, data, group.clients, keyring, group.certificates, fetched_ms, state
            )
        former = self._known.get(name, found)
        self._known[name] = found
        if ids.group_owner(name) and (former.key, former.members) != (key, found.members):
            # The group's key or members have changed, and a removed member knows the keys that now
            # encrypt messages. Incrementing `generation` makes the sealers replace those keys.
            self.generation += 1
        return found


def open_directory(identity: Identity | str | Path, keys: str | Path | Directory) -> Directory:
    """Return a `Directory` for `identity` that reads the records at `keys` (see `source_of`)."""
    if isinstance(keys, Directory):
        return keys
    who = identity if isinstance(identity, Identity) else load_identity(identity, None)
    variable.refuse_without_renewal(who.path, "sealed AMQP")
    return Directory(who, source_of(keys, who))

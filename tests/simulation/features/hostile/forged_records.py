"""A hostile broker serves old, another's, forged or no records and CRLs, and other audit heads.

It does so to every client. Ivan has had several keys, and so has his group; in some seeds he is
revoked. Grace sends to both, one message at a time, so that it is known what she had seen before.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from msgspec.structs import replace

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.audit import heads
from ciphermq.audit.entries import TrailHead
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CipherMQError, NotFound
from ciphermq.identity.files import AUDIT_HEADS
from ciphermq.protocol import envelope, grouprecord, ids, keyrecord
from ciphermq.protocol.cmq2.frames import (
    CrlGet,
    Error,
    Frame,
    Hello,
    KeyGet,
    KeyPut,
    Ok,
    PublishFrame,
    Reconnect,
)
from simulation.applications import Application, idle
from simulation.broker import TappedConnection
from simulation.features.helpers import _forgery
from simulation.features.helpers._tricks import Tricks
from simulation.ledger import Ledger
from simulation.promises import breach_of, with_any_broker
from simulation.world import World

_OWNER: Final = "ivan"
_WITNESS: Final = "grace"
_GROUP: Final = f"{_OWNER}/team"
_OF_RECORDS: Final = ("old-record", "anothers-record", "own-record", "expired-record", "no-record")
_TWO_HOURS_MS: Final = 7_200_000


class KeyUse(NamedTuple):
    """A key that a batch was sealed to."""

    batch_id: bytes
    sender: str
    receiver: str
    key_id: bytes


class Knowledge(NamedTuple):
    """What the witness knew when it began to send a batch."""

    version: int
    """The highest that it had seen of the receiver's record."""
    revoked: bool
    """Whether it had had a CRL that revokes the record's signer."""


@dataclass
class KeyHistory:
    """Which keys there were, and which were used."""

    versions: dict[tuple[str, bytes], int] = field(default_factory=dict)
    """By receiver and key id, the highest version of a record that its owner has registered."""
    invented: set[bytes] = field(default_factory=set)
    expired: set[bytes] = field(default_factory=set)
    uses: list[KeyUse] = field(default_factory=list)
    known: dict[bytes, Knowledge] = field(default_factory=dict)
    """By batch id."""
    crl_numbers: list[int] = field(default_factory=list)
    """The number of the CRL that the witness used at each of its steps."""
    lost_heads: list[str] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)


class ForgedRecords(Tricks):
    share = 0.4
    faults = (*_OF_RECORDS, *("late-record", "old-crl") * 2, "false-audit-head", "false-loss")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = world.ledger.record(KeyHistory)
        self._records: defaultdict[str, list[bytes]] = defaultdict(list)
        self._crls: list[RevocationList] = []
        self._kept: list[heads.KeptHead] = []
        self._witness = RecordWitness(world, _WITNESS)

    def identities(self) -> Iterable[str]:
        return _OWNER, _WITNESS

    def programs(self) -> Iterable[Application]:
        return (self._witness,)

    async def set_up(self) -> None:
        async with Application(self.world, _WITNESS).connected() as client:
            await client.register_key()
            self._crls += client.identity.verifier.revocation_lists
        self._kept = heads.read_witness(
            self.world.deployment.identity(_WITNESS) / AUDIT_HEADS
        ).heads
        async with Application(self.world, _OWNER).connected() as client:
            await client.register_key()
            await client.rotate_key()
            await client.groups.create(_GROUP, [_WITNESS])
            await client.groups.remove(_GROUP, _WITNESS)
            await client.groups.add(_GROUP, _WITNESS)
            self._owner = client.identity.signer

    async def operate(self) -> None:
        """Revoke the owner. Only the tricks give the new CRL out, until a client hands it over."""
        if "old-crl" in self.tricks:
            await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 2))
            authority = self.world.deployment.authority
            serials = [each.certificate.serial_number for each in authority.issued_to(_OWNER)]
            self._crls.append(authority.issue_crl(now_ms=now_ms(), revoke=serials))
            self._witness.revoked_by = self._crls[-1].number

    def finish(self) -> None:
        file = heads.read_witness(self.world.deployment.identity(_WITNESS) / AUDIT_HEADS)
        marks = {(each.number, heads.mark(each.hash)) for each in file.heads}
        marks.update(each for run in file.earlier for each in run.marked())
        for head in self._kept:
            if (head.number, heads.mark(head.hash)) not in marks:
                self._history.lost_heads.append(f"{_WITNESS} has lost the head {head.number}")

    # --- the broker -----------------------------------------------------------------------------

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        history = self._history
        with suppress(CipherMQError):
            if isinstance(frame, KeyPut):
                name = frame.group or connection.client
                said = (grouprecord if frame.group else keyrecord).parse(frame.record).record
                key = name, keys.key_id(said.suite, said.public_key)
                history.versions[key] = max(said.version, history.versions.get(key, 0))
                self._records[name].append(frame.record)
            elif isinstance(frame, PublishFrame):
                header = envelope.read_header(frame.sealed)
                history.uses += (
                    KeyUse(header.batch_id, header.sender, ref.client, ref.key_id)
                    for ref in header.receivers
                )
        return super().from_client(connection, frame)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, Hello):
            return (self._hello(frame),)
        asked = self.question(connection, frame)
        if asked is not None and connection.open and self.plays("false-loss"):
            return (frame, Reconnect())  # the next HELLO has another store id
        if isinstance(asked, CrlGet) and self.plays("old-crl"):
            ders = [each.der for each in self._crls]
            unsigned = ders[-1][:-1] + bytes([ders[-1][-1] ^ 1])
            crl = self.choices.choice((*ders, ders[-1], unsigned, b""))
            return (Ok(request=asked.request, result=crl),)
        if isinstance(asked, KeyGet) and self._records.get(asked.client):
            if (kind := self.plays(*_OF_RECORDS)) == "no-record":
                return (Error(request=asked.request, code=NotFound.code),)
            if kind is not None:
                return (Ok(request=asked.request, result=self._record(kind, asked.client)),)
            if "late-record" in self.tricks and self.world.busy and "late-record" not in self._due:
                self.world.happened("FAULT late-record")  # the first one, until the fault's time
                return (Ok(request=asked.request, result=self._records[asked.client][0]),)
        return (frame,)

    def _hello(self, frame: Hello) -> Hello:
        pick = self.choices.choice
        if "false-loss" in self.tricks and self.world.busy:
            store_id = self.choices.randbytes(4).hex()
            frame = replace(frame, store_id=store_id, awaits_records=pick((False, True)))
        if self.plays("old-crl"):
            newest = self._crls[-1].number
            frame = replace(frame, crl_number=pick((0, newest, newest + 1, newest + 1)))
        if (head := frame.audit_head) is not None and self.plays("false-audit-head"):
            trail = pick((head.trail, head.trail, self.choices.randbytes(16).hex()))
            number = pick((1, head.number, head.number + 1, 2**63 - 1))
            frame = replace(frame, audit_head=TrailHead(trail, number, "0" * 64))
        return frame

    def _record(self, kind: str, name: str) -> bytes:
        records = self._records[name]
        if kind == "old-record":
            return self.choices.choice((records[0], *records[:-1]))
        if kind == "anothers-record":
            return self.choices.choice(self.choices.choice(list(self._records.values())))
        codec = grouprecord if "/" in name else keyrecord
        signed, key = codec.parse(records[-1]), _forgery.invented_key(name)
        if kind == "own-record":
            certificate = signed.record.certificate_sha256
            borrowed = _forgery.BorrowedCertificate(signed.chain, certificate, self._signer)
            signer, from_now_ms = self.choices.choice((self._signer, borrowed)), 1000
            self._history.invented.add(key.key_id)
        elif name in (_OWNER, _GROUP):  # as if the owner had registered it long ago
            signer, from_now_ms = self._owner, -_TWO_HOURS_MS
            self._history.expired.add(key.key_id)
        else:
            return records[0]
        if codec is keyrecord:
            return _forgery.record_of(key, signer, from_now_ms)
        return _forgery.regrouped(signed.record, key, signer, from_now_ms)

    @cached_property
    def _signer(self) -> Signer:
        return _forgery.brokers_signer(self.world)


class RecordWitness(Application):
    """Sends, looks records up and receives as a member, with one client after the other."""

    revoked_by = 0
    """The number of the CRL that revokes the owner; 0: there is none."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._history = world.ledger.record(KeyHistory)
        self._seen = {_OWNER: 0, _GROUP: 0}
        self._pinned: dict[str, int] = {}
        """The versions that its present client has had in its trust file."""

    async def work(self) -> None:
        while self.world.busy:
            async with self.connected() as client:
                self._pinned.clear()
                for _ in range(self.choices.choice((2, 5, 16))):
                    with suppress(CipherMQError):
                        await self._step(client, self.choices.choice((_OWNER, _GROUP, _GROUP)))
                    await asyncio.sleep(self.world.plan.seconds / 16)
        await idle()

    async def _step(self, client: ciphermq.Client, name: str) -> None:
        history, seen = self._history, self._seen
        history.crl_numbers.append(client.identity.verifier.crl_number)
        if (trusted := client.identity.trust.known(name)) is not None:
            seen[name] = max(seen[name], trusted.version)
        version = trusted.version if trusted else 0
        if version < self._pinned.get(name, 0):
            history.forgotten.append(f"{self.name} has forgotten a version of {name}")
        self._pinned[name] = version
        action = self.choices.choice(("send", "send", "send", "look", "receive", "receive"))
        if action == "send":
            known = Knowledge(seen[name], 0 < self.revoked_by <= max(history.crl_numbers))
            sent = self.world.ledger.new(self.name, (name,), 8, None)
            message_id = await client.sender(name, timeout=1).send(
                sent.payload, headers=sent.headers
            )
            history.known[ids.parse_message_id(message_id)[0]] = known
        elif action == "look":
            record = await (client.groups.show(name) if "/" in name else client.key_record(name))
            seen[name] = max(seen[name], record.version)
        else:
            for message in await client.fetch(_GROUP, senders=_GROUP):
                message.ack()


def _uses(ledger: Ledger) -> Iterator[tuple[KeyUse, KeyHistory]]:
    history = ledger.record(KeyHistory)
    return ((use, history) for use in history.uses)


@with_any_broker
def the_broker_cant_give_out_a_key_of_its_own(ledger: Ledger) -> Iterator[str]:
    """No sender seals to a key whose record the broker has signed."""
    for use, history in _uses(ledger):
        if use.key_id in history.invented:
            yield f"{use.sender} sealed to the broker's key for {use.receiver}"


@with_any_broker
def the_broker_cant_give_out_another_clients_key(ledger: Ledger) -> Iterator[str]:
    """No sender seals to a key that another client or group has registered."""
    owners = {key_id: name for name, key_id in ledger.record(KeyHistory).versions}
    for use, history in _uses(ledger):
        if use.key_id in owners and (use.receiver, use.key_id) not in history.versions:
            yield f"{use.sender} sealed for {use.receiver} to the key of {owners[use.key_id]}"


@with_any_broker
def the_broker_cant_give_out_an_old_key(ledger: Ledger) -> Iterator[str]:
    """No sender seals to a key of a client or group that a record which it has seen replaces."""
    for use, history in _uses(ledger):
        known = history.known.get(use.batch_id)
        if (
            known
            and history.versions.get((use.receiver, use.key_id), known.version) < known.version
        ):
            yield f"{use.sender} sealed to a former key of {use.receiver}, and had seen a newer one"


@with_any_broker
def the_broker_cant_make_an_expired_record_count(ledger: Ledger) -> Iterator[str]:
    """No sender seals to the key of a client's or a group's record that has expired."""
    for use, history in _uses(ledger):
        if use.key_id in history.expired:
            yield f"{use.sender} sealed to the key in an expired record of {use.receiver}"


@with_any_broker
def clients_refuse_a_crl_that_is_older_than_one_they_have_seen(ledger: Ledger) -> Iterator[str]:
    """A client never returns to an older CRL, nor seals to a key that its newest one revokes."""
    numbers = ledger.record(KeyHistory).crl_numbers
    if numbers != sorted(numbers):
        yield f"{_WITNESS} has used the CRLs {numbers}"
    for use, history in _uses(ledger):
        if (known := history.known.get(use.batch_id)) and known.revoked:
            yield f"{use.sender} sealed for {use.receiver}, and knew of the revocation"


@with_any_broker
def the_broker_cant_rewrite_the_audit_trail_unnoticed(ledger: Ledger) -> Iterator[str]:
    """No later head erases one that a client has kept, by which `audit verify` shows a rewrite."""
    yield from ledger.record(KeyHistory).lost_heads


@with_any_broker
def the_broker_cant_make_a_client_forget_what_it_has_seen(ledger: Ledger) -> Iterator[str]:
    """Pins and versions outlast another store id. CRL numbers and heads have their own checkers."""
    yield from ledger.record(KeyHistory).forgotten


# --- a run that breaks each ---------------------------------------------------------------------


def _sealed_to_a_key(ledger: Ledger) -> KeyHistory:
    history = ledger.record(KeyHistory)
    history.uses.append(KeyUse(b"batch", "alice", "bob", b"key"))
    return history


@breach_of(the_broker_cant_give_out_a_key_of_its_own)
def _the_brokers_key(ledger: Ledger) -> None:
    _sealed_to_a_key(ledger).invented.add(b"key")


@breach_of(the_broker_cant_give_out_another_clients_key)
def _daves_key(ledger: Ledger) -> None:
    _sealed_to_a_key(ledger).versions["dave", b"key"] = 1


@breach_of(the_broker_cant_give_out_an_old_key)
def _a_former_key(ledger: Ledger) -> None:
    history = _sealed_to_a_key(ledger)
    history.versions["bob", b"key"], history.known[b"batch"] = 1, Knowledge(2, revoked=False)


@breach_of(the_broker_cant_make_an_expired_record_count)
def _an_expired_key(ledger: Ledger) -> None:
    _sealed_to_a_key(ledger).expired.add(b"key")


@breach_of(clients_refuse_a_crl_that_is_older_than_one_they_have_seen)
def _an_older_crl(ledger: Ledger) -> None:
    ledger.record(KeyHistory).crl_numbers += 2, 1


@breach_of(clients_refuse_a_crl_that_is_older_than_one_they_have_seen)
def _a_revoked_key(ledger: Ledger) -> None:
    _sealed_to_a_key(ledger).known[b"batch"] = Knowledge(0, revoked=True)


@breach_of(the_broker_cant_make_a_client_forget_what_it_has_seen)
def _a_forgotten_version(ledger: Ledger) -> None:
    ledger.record(KeyHistory).forgotten.append("grace has forgotten a version of ivan")


@breach_of(the_broker_cant_rewrite_the_audit_trail_unnoticed)
def _an_erased_head(ledger: Ledger) -> None:
    ledger.record(KeyHistory).lost_heads.append("grace has lost the head 3")

"""A hostile broker drops, repeats, reorders, thins, reroutes, changes and forges batches.

`only_what_was_sent_there_is_delivered` and `each_effect_happens_once_with_an_inbox` check most of
what it can't do.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec.structs import replace

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import MIB
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import CipherMQError
from ciphermq.protocol import envelope, ids
from ciphermq.protocol.cmq2.frames import (
    Consume,
    DeliverFrame,
    Frame,
    KeyPut,
    Ok,
    PublishFrame,
    ReadPiece,
)
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features.helpers import _forgery
from simulation.features.helpers._tricks import Tricks
from simulation.ledger import Ledger, Sent
from simulation.plan import DIRECT_SENDER, EXCHANGE, Plan
from simulation.promises import breach_of, with_any_broker
from simulation.world import World

_ELSEWHERE: Final = "elsewhere"
"""A queue that nobody consumes. Its batches are sealed for a receiver of another queue."""
_DEAD: Final = (
    msgspec.msgpack.encode({"queue": "\x1b[2J", "reason": "", "at_ms": 2**64 - 1}),
    msgspec.msgpack.encode({"queue": "bob", "reason": "x", "parts": [[[-1, 9999], "", "", 0]]}),
    msgspec.msgpack.encode({"queue": 1}),
    b"\x82\xa5queue\xa1\xff\xa6reason\xa0",  # not UTF-8
    b"\x81\xa1x" + b"\x91" * 30_000 + b"\xc0",  # nested deeply
    b"\xc1",
)
_OF_BATCHES: Final = (
    *("drop-batch", "repeat-batch", "reorder-batch", "replay-batch", "reroute-batch"),
    *("thin-batch", "change-delivery", "change-batch", "forge-batch"),
)


class SignedFields(NamedTuple):
    """What a sender has signed of a batch, and a receiver's application sees."""

    sender: str | None
    batch_id: bytes
    exchange: str
    routing_key: str
    created_ms: int

    @classmethod
    def of(cls, source: Any) -> SignedFields:
        """Those of a header, or of a message's origin."""
        return cls(*(getattr(source, name) for name in cls._fields))


@dataclass
class SignedAndSeen:
    """The batches that senders have published, and those that applications were given."""

    published: set[SignedFields] = field(default_factory=set)
    given: list[SignedFields] = field(default_factory=list)
    expired: set[bytes] = field(default_factory=set)
    """The ids of batches that the broker has delivered only after their expiry."""


class ForgedDeliveries(Tricks):
    share = 0.7
    faults = (*_OF_BATCHES, "outlast-batch", "swap-chunk")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._record = world.ledger.record(SignedAndSeen)
        self._consumers: list[tuple[TappedConnection, int]] = []
        self._keys: dict[str, ReceiverKey] = {}
        self._delivered: set[bytes] = set()
        self._from_outbox: dict[str | None, Sent] = {}
        self._tags = itertools.count(1 << 32)
        self._large = 2 * ("swap-chunk" in self.tricks)
        if "outlast-batch" in self.tricks:
            self.tricks["outlast-batch"] = 1  # few batches have a time to live

    # --- batches for it to play with --------------------------------------------------------------

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        kinds = {each.kind for each in plan.faults}
        if "outlast-batch" in kinds:  # a receiver whose clock is behind may take such a batch
            faults = tuple(each for each in plan.faults if "clock" not in each.kind)
            plan = dataclasses.replace(plan, faults=faults)
        return plan.with_actors(DIRECT_SENDER) if "swap-chunk" in kinds else plan

    def sending(self, application: Application, sent: Sent) -> None:
        if application.name == DIRECT_SENDER and self._large:
            self._large -= 1
            sent.resize(MIB + MIB // 8)

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        plan = self.world.plan
        if application.name not in plan.senders or not plan.receivers or not self.world.busy:
            return
        to = plan.receivers[0]
        with suppress(CipherMQError):
            if "replay-batch" in self.tricks:
                await client.declare_queue(_ELSEWHERE)
                await self._send(client, client.sender(to, queue=_ELSEWHERE), _ELSEWHERE)
            while "outlast-batch" in self.tricks and self.world.busy:
                await self._send(client, client.sender(to, ttl=0.4), to)
                await asyncio.sleep(plan.seconds / 3)

    async def _send(self, client: ciphermq.Client, sender: ciphermq.Sender, queue: str) -> None:
        sent = self.world.ledger.new(client.name, (queue,), 8, None)
        await sender.send(sent.payload, headers=sent.headers)

    async def handling(
        self, application: Application, message: ciphermq.Message, sent: Sent | None
    ) -> bool:
        seen = SignedFields.of(message.origin)
        # An encrypted Outbox gives a message an id of its own, which the batch carries encrypted.
        has_own_id = sent is not None and self._from_outbox.get(message.id) is sent
        self._record.given.append(seen._replace(batch_id=b"") if has_own_id else seen)
        return False

    def committed(self, outbox: ciphermq.Outbox, sent: Sent, message_id: str | None) -> None:
        self._from_outbox[message_id] = sent

    # --- the broker -----------------------------------------------------------------------------

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        with suppress(CipherMQError):
            if isinstance(frame, PublishFrame):
                signed = SignedFields.of(envelope.read_header(frame.sealed))
                self._record.published |= {signed, signed._replace(batch_id=b"")}
            elif isinstance(frame, KeyPut) and not frame.group:
                self._keys[connection.client] = _forgery.key_in(frame.record)
        return super().from_client(connection, frame)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, DeliverFrame):
            return self._instead_of(connection, frame)
        asked = self.question(connection, frame)
        if isinstance(frame, Ok) and isinstance(frame.result, int) and isinstance(asked, Consume):
            if 0 < frame.result < 2**32:
                self._consumers.append((connection, frame.result))
        elif isinstance(frame, Ok) and isinstance(asked, ReadPiece) and self.plays("swap-chunk"):
            batches = self.world.ledger.batches
            chunks = [each for each in batches if _is_chunk(each)]
            other = self.choices.choice(self.choices.choice((chunks or batches, batches, [b""])))
            return (replace(frame, result=other),)
        return (frame,)

    def _instead_of(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        header = envelope.read_header(frame.sealed)
        left = (header.expires_ms - now_ms()) / 1000
        is_new = header.batch_id not in self._delivered
        if header.batch_id in self._record.expired or (
            is_new and 0 < left < 1 and self.plays("outlast-batch")
        ):
            self._record.expired.add(header.batch_id)
            return self.later(connection, frame, left + 0.01)
        self._delivered.add(header.batch_id)
        kind = self.plays(*_OF_BATCHES)
        return getattr(self, "_" + kind.replace("-", "_"))(connection, frame) if kind else (frame,)

    def _drop_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        return ()

    def _repeat_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        pick, frames = self.choices.choice, [frame]
        for _ in range(pick((1, 2, 5))):
            tag = pick((frame.tag, next(self._tags)))
            again = replace(frame, tag=tag, redelivered=pick((False, True)))
            if self.chance(0.5):
                frames.append(again)
            else:
                self.later(connection, again, pick((0.002, 0.05, 1)))
        return frames

    def _reorder_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        return self.later(connection, frame, self.choices.choice((0.01, 0.2, 1)))

    def _replay_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        """Any batch that it has ever had: of another queue or receiver, a reply or a chunk."""
        sealed = self.choices.choice(self.world.ledger.batches)
        header = envelope.read_header(sealed)
        if header.batch_id in self._record.expired and now_ms() <= header.expires_ms:
            return (frame,)
        self._delivered.add(header.batch_id)
        tag = self.choices.choice((frame.tag, next(self._tags)))
        other = replace(frame, tag=tag, sealed=sealed, bitmap=b"", redelivered=self.chance(0.5))
        return self.choices.choice(((other,), (frame, other), (other, frame)))

    def _reroute_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        """To every other consumer: of a group's queue, a reply queue, or of another client."""
        for each, number in self._consumers:
            if each._loop is connection._loop and each.open and number != frame.consumer:
                each.send_unchanged(replace(frame, consumer=number, tag=next(self._tags)))
        return self.choices.choice(((), (frame,)))

    def _thin_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        """Any parts of the batch, which may overlap, be empty, or reach beyond it."""
        whole = (1 << envelope.read_header(frame.sealed).count) - 1
        parts = []
        for tag in (frame.tag, next(self._tags))[: self.choices.randint(1, 2)]:
            some = self.choices.randint(1, whole).to_bytes(128, "little").rstrip(b"\0")
            bitmap = self.choices.choice((some, some, some, b"", b"\0", b"\xff" * 200))
            parts.append(replace(frame, tag=tag, bitmap=bitmap))
        return parts

    def _change_delivery(
        self, connection: TappedConnection, frame: DeliverFrame
    ) -> Iterable[Frame]:
        """The fields that nobody has signed."""
        values: dict[str, tuple[Any, ...]] = {
            "consumer": (0, frame.consumer + 1, 2**32 - 1),
            "tag": (0, max(0, frame.tag - 1), frame.tag + 1, 2**64 - 1),
            "redeliveries": (0, 19, 2**32 - 1),
            "redelivered": (not frame.redelivered,),
            "published_ms": (0, 2**63, 2**64 - 1),
            "dead": _DEAD,
        }
        names = self.choices.sample(list(values), self.choices.randint(1, 2))
        return (replace(frame, **{name: self.choices.choice(values[name]) for name in names}),)

    def _change_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        """No change is at a random place: the error would depend on random bytes there."""
        sealed, plan = bytes(frame.sealed), self.world.plan
        parts = envelope.parse(sealed)
        header, body = parts.header, bytes(parts.body)
        changes: dict[str, Any] = {
            "body": bytes([body[0] ^ 1]) + body[1:],
            "sender": self.choices.choice((*plan.actors, "admin")) + "x" * self.chance(0.2),
            "batch_id": ids.new_batch_id(now_ms()),
            "created_ms": header.created_ms + self.choices.choice((1, -1, 10**6, -(10**11))),
            "expires_ms": 0 if header.expires_ms else 1,
            "exchange": "" if header.exchange else EXCHANGE,
            "routing_key": connection.client,
            "count": header.count % 2 + 1,
            "receivers": tuple(
                replace(ref, client=f"{ref.client.partition('/')[0]}/x") for ref in header.receivers
            )[:1],
        }
        name = self.choices.choice([*changes, "end", "session key"])
        if name == "end":
            changed = self.choices.choice((b"", b"{}", sealed[:-1], sealed[:40], sealed + b"\0"))
        elif name == "session key":
            changed = self._encrypted_anew(sealed)
        else:
            changed = _forgery.with_changes(sealed, **{name: changes[name]})
        other = replace(frame, sealed=changed, redelivered=self.chance(0.3))
        return self.choices.choice(((other,), (other, replace(frame, tag=next(self._tags)))))

    def _encrypted_anew(self, sealed: bytes) -> bytes:
        """The batch with another content, made with the session key that a receiver has leaked."""
        parts = envelope.parse(sealed)
        ref = parts.header.receivers[0]
        if ref.client not in self.world.plan.receivers:
            return sealed
        keyring = self.world.deployment.load(ref.client).keyring
        if ref.key_id not in keyring:
            return sealed
        info = derivation.wrap_info(parts.header_bytes, ref.client, ref.key_id)
        key = derivation.derive(keyring.find(ref.key_id).unwrap(parts.wrap_of(0), info)).body
        plaintext = _forgery.plaintext_of(*[b"forged"] * parts.header.count)
        bound = derivation.binding(parts.header_bytes, parts.wraps)
        body = AESGCM(key).encrypt(derivation.BODY_NONCE, plaintext, bound)
        return _forgery.with_changes(sealed, body=body)

    def _forge_batch(self, connection: TappedConnection, frame: DeliverFrame) -> Iterable[Frame]:
        """A batch of its own in the sender's name, with its own certificate or the sender's."""
        if (key := self._keys.get(connection.client)) is None:
            return (frame,)
        parts = envelope.parse(frame.sealed)
        header = parts.header
        borrowed = _forgery.BorrowedCertificate(
            parts.chain, header.certificate_sha256, self._signer
        )
        signer = self.choices.choice((self._signer, borrowed))
        sealed = _forgery.craft(header.sender, signer, [key], _forgery.plaintext_of(b"forged"))
        return replace(frame, tag=next(self._tags), sealed=sealed, bitmap=b""), frame

    @cached_property
    def _signer(self) -> Signer:
        return _forgery.brokers_signer(self.world)


def _is_chunk(sealed: bytes) -> bool:
    return "/payload-" in envelope.read_header(sealed).routing_key


@with_any_broker
def the_broker_cant_put_a_batch_under_another_route_time_or_id(ledger: Ledger) -> Iterator[str]:
    """An application sees the sender, id, route and time of a batch that was published so."""
    record = ledger.record(SignedAndSeen)
    for each in record.given:
        if each not in record.published:
            yield f"nobody has published {each}"


@with_any_broker
def the_broker_cant_make_an_expired_batch_count(ledger: Ledger) -> Iterator[str]:
    """A receiver refuses a batch that arrives after the end of its time to live."""
    record = ledger.record(SignedAndSeen)
    for each in record.given:
        if each.batch_id in record.expired:
            yield f"{each} reached an application after it had expired"


_EXAMPLE: Final = SignedFields("alice", bytes(16), "", "", 1)


@breach_of(the_broker_cant_put_a_batch_under_another_route_time_or_id)
def _under_another_key(ledger: Ledger) -> None:
    ledger.record(SignedAndSeen).published.add(_EXAMPLE)
    ledger.record(SignedAndSeen).given.append(_EXAMPLE._replace(routing_key="refunds"))


@breach_of(the_broker_cant_make_an_expired_batch_count)
def _given_too_late(ledger: Ledger) -> None:
    record = ledger.record(SignedAndSeen)
    record.published, record.given, record.expired = {_EXAMPLE}, [_EXAMPLE], {_EXAMPLE.batch_id}

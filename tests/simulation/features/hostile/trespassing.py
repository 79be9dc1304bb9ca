"""A hostile client works on what is not its own, and sends frames in a wrong order or with wrong
values. The broker must refuse, must not fail, and must keep all promises to the honest clients.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import msgspec

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import KIB
from ciphermq.protocol import envelope, grouprecord, ids
from ciphermq.protocol import payload as naming
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import Frame
from ciphermq.protocol.topology import QUEUE_PROPERTIES, DeadInfo
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features.helpers import _forgery
from simulation.features.helpers._intruder import Intrusion, UncheckedConnection, is_honest
from simulation.features.helpers._tricks import EXTREMES, write_unchecked
from simulation.ledger import Ledger, Sent
from simulation.plan import EXCHANGE, Plan
from simulation.promises import Checker, breach_of, with_an_honest_broker
from simulation.world import World

_MALLORY: Final = "mallory"
_OWN_QUEUES: Final = (f"{_MALLORY}.a", f"{_MALLORY}.b")
_OWN_EXCHANGE: Final = f"{_MALLORY}.x"
_NUMBERS: Final = (*EXTREMES, 2, 50)
_BITMAPS: Final = (b"", b"", b"\0", b"\x01", b"\x06", b"\xff" * 128)
_TEXTS: Final = ("", "#", "#.*.#.#", "a.b", "\x1b[2J\n", "\0", "é" * 200, "x" * 5000)


@dataclass
class Trespasses:
    """What the hostile client has achieved, by the promise that it breaks."""

    achieved: defaultdict[Checker, list[str]] = field(default_factory=lambda: defaultdict(list))


class Trespassing(Intrusion):
    share = 0.08
    client = _MALLORY
    attacks = (
        *("read", "take", "register", "impersonate", "destroy", "settle", "settle-elsewhere"),
        *("pass-senders", "divert", "wrong-order", "hoard", *["wrong-values"] * 4),
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._deliveries = [(1, 1)]
        """The consumers and tags of the honest clients' deliveries."""
        self._names = itertools.count()
        self._payload = naming.new_id()

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        unsent = choices.choice((16 * KIB, plan.settings.link.max_unsent))
        return plan.with_settings(link=replace(plan.settings.link, max_unsent=unsent))

    def _achieved(self, promise: Checker, what: str) -> None:
        self.world.ledger.record(Trespasses).achieved[promise].append(what)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, frames.DeliverFrame):
            sender = envelope.read_header(frame.sealed).sender
            source = msgspec.msgpack.decode(frame.dead, type=DeadInfo).queue if frame.dead else ""
            if connection.client == _MALLORY and is_honest(sender):
                self._achieved(a_client_cant_take_messages_out_of_anothers_inbox, "got a batch")
            elif is_honest(connection.client):
                self._deliveries.append((frame.consumer, frame.tag))
                if source.startswith(_MALLORY):
                    self._achieved(a_client_cant_send_its_dead_letters_into_anothers_queue, source)
        return (frame,)

    async def handling(
        self, application: Application, message: ciphermq.Message, sent: Sent | None
    ) -> bool:
        if message.sender != _MALLORY:
            return False
        self._achieved(a_client_cant_get_a_message_past_senders, f"reached {application.name}")
        message.ack()
        return True

    # --- what is not its own ----------------------------------------------------------------------

    def _foreign_queue(self) -> str:
        names = [*self.queues, *self.records]
        return self.choices.choice(("", "", "", ids.DEAD_PREFIX)) + self.choices.choice(names)

    def _victim(self) -> str:
        return self.choices.choice(self.world.plan.receivers or ("admin",))

    def _sound_batch(self, to: str = _MALLORY, **changes: Any) -> bytes:
        plaintext = _forgery.plaintext_of(b"one", b"two", b"three")
        return self.batch(self.key_of(to), plaintext, count=3, **changes)

    async def _refused(
        self, promise: Checker, connection: UncheckedConnection, kind: Any, **members: Any
    ) -> None:
        if isinstance(await connection.ask(kind, **members), frames.Ok):
            self._achieved(promise, f"{kind.__name__} {str(members)[:200]} succeeded")

    async def read(self, connection: UncheckedConnection) -> None:
        """Look at others' queues, or have their messages copied."""
        promise = a_client_cant_read_anothers_inbox
        refused = partial(self._refused, promise, connection)
        await refused(frames.Peek, queue=self._foreign_queue())
        await connection.ask(frames.Declare, queue={"name": _OWN_QUEUES[0]})
        await refused(frames.Bind, exchange=EXCHANGE, queue=_OWN_QUEUES[0])
        await refused(frames.Bind, exchange="", queue=_OWN_QUEUES[0], routing_key=self._victim())
        await refused(self.choices.choice((frames.Status, frames.Page)))
        what = self.choices.choice(("queues", "exchanges", "bindings", "consumers", "connections"))
        for row in await connection.result(frames.List, what=what) or ():
            if _MALLORY not in str(row):
                self._achieved(promise, f"listed {row}")

    async def take(self, connection: UncheckedConnection) -> None:
        """Consume others' queues, or change where their messages go."""
        promise, queue = a_client_cant_take_messages_out_of_anothers_inbox, self._foreign_queue()
        refused = partial(self._refused, promise, connection)
        await refused(frames.Consume, queue=queue, name="only", credit=10)
        await refused(frames.Fetch, queue=queue)
        await refused(frames.Redrive, queue=queue)
        detour = {"ttl_ms": 1, "dead_letter_exchange": "", "dead_letter_key": _OWN_QUEUES[0]}
        await refused(frames.Update, queue=queue, properties=detour)
        if queue in self.queues or queue.startswith(ids.DEAD_PREFIX):
            members = self.choices.choice(({}, detour))
            await refused(frames.Declare, queue={"name": queue, **members})

    async def register(self, connection: UncheckedConnection) -> None:
        """Register its own key, or the genuine one, for another client or a group."""
        refused = partial(self._refused, a_client_cant_register_a_key_for_another, connection)
        name, signer = self.choices.choice([*self.records, "admin"]), self.identity.signer
        key = _forgery.invented_key(name)
        if "/" in name:
            said = grouprecord.parse(self.records[name]).record
            forged, replaces = _forgery.regrouped(said, key, signer), said.version
        else:
            forged, replaces = _forgery.record_of(key, signer), 0
        for record in (forged, self.records.get(name, b"")):
            group = self.choices.choice(("", name, f"{_MALLORY}/team"))
            await refused(frames.KeyPut, record=record, group=group, replaces=replaces)

    async def impersonate(self, connection: UncheckedConnection) -> None:
        """Publish in another's name, another's batch, or to another's exchange or payload."""
        key, name = self.key_of(self._victim()), self.choices.choice(self.world.plan.actors)
        forged = _forgery.craft(name, self.identity.signer, [key], _forgery.plaintext_of(b"forged"))
        batches = [forged, self._sound_batch(key.client, exchange=EXCHANGE)]
        for sealed in self.world.ledger.batches[-2:]:
            if is_honest((header := envelope.read_header(sealed)).sender):
                batches.append(sealed)
                if naming.parse_queue(header.routing_key):
                    queue, batch_id = header.routing_key, header.batch_id
                    batches.append(self._sound_batch(routing_key=queue, batch_id=batch_id))
        for sealed in batches:
            if await connection.publish(sealed):
                header = envelope.read_header(sealed)
                self._achieved(a_client_cant_publish_in_anothers_name, f"published {header}")

    async def destroy(self, connection: UncheckedConnection) -> None:
        """Delete, purge, bind and unbind others' queues and exchanges."""
        promise, queue = a_client_cant_delete_or_purge_what_it_does_not_own, self._foreign_queue()
        refused = partial(self._refused, promise, connection)
        await refused(frames.Purge, queue=queue)
        await refused(frames.Delete, queue=queue, if_empty=self.chance(0.3))
        await refused(frames.Delete, exchange=self.choices.choice((EXCHANGE, "")))
        await refused(frames.Unbind, exchange=EXCHANGE, queue=queue)
        await connection.ask(frames.Declare, exchange={"name": _OWN_EXCHANGE})
        await refused(frames.Bind, exchange=_OWN_EXCHANGE, queue=queue)

    async def settle(self, connection: UncheckedConnection) -> None:
        """Ack, nack and cancel what honest clients have. Their own promises show any effect."""
        consumer, tag = self._deliveries[-1]
        await connection.ask(frames.Nack, tag=tag, requeue=self.chance(0.5), delay_ms=86_400_000)
        await connection.ack(self._deliveries[-1][1])
        connection.transport.send(frames.Credit(consumer=consumer, messages=2**31))
        await connection.ask(frames.Cancel, consumer=consumer, release=True)
        promise, (_, tag) = a_client_cant_read_anothers_inbox, self._deliveries[-1]
        if all(each.tag != tag for each in connection.deliveries):
            await self._refused(promise, connection, frames.ReadPiece, tag=tag, piece=1)

    async def settle_elsewhere(self, connection: UncheckedConnection) -> None:
        """Settle a delivery of its own on another connection, where the effect is plain to see."""
        queue = f"{_MALLORY}.{next(self._names)}"
        await connection.ask(frames.Declare, queue={"name": queue})
        await connection.publish(self._sound_batch(routing_key=queue))
        async with self.connected() as holder:
            if await holder.result(frames.Fetch, queue=queue):
                await connection.ask(frames.Nack, tag=holder.deliveries[0].tag, requeue=False)
                await connection.ack(holder.deliveries[0].tag)
                rows = await holder.result(frames.List, what="queues", prefix=queue)
                if rows and not rows[0]["batches"]:
                    self._achieved(
                        a_client_cant_acknowledge_deliveries_of_another_connection, queue
                    )

    async def pass_senders(self, connection: UncheckedConnection) -> None:
        """Send a sound batch to a receiver that has not named it in `senders=`."""
        await connection.publish(self._sound_batch(self._victim()))

    async def divert(self, connection: UncheckedConnection) -> None:
        """Have dead letters of its own queue go into another's."""
        queue, victim = f"{_MALLORY}.{next(self._names)}", self._victim()
        exchange, key = self.choices.choice((("", victim), ("", None), (EXCHANGE, None)))
        members = {"dead_letter_exchange": exchange, "dead_letter_key": key, "ttl_ms": 1}
        await connection.ask(frames.Declare, queue={"name": queue, **members})
        await connection.publish(self._sound_batch(victim, routing_key=queue))
        await connection.ask(frames.Redrive, queue=ids.DEAD_PREFIX + queue)

    # --- its own connection and queues ------------------------------------------------------------

    async def wrong_order(self, _connection: UncheckedConnection) -> None:
        """Send frames that the connection's state or its numbering forbids, all at once."""
        pick, sealed = self.choices.choice, self._sound_batch(routing_key=_OWN_QUEUES[0])
        hello = {"now_ms": pick(_NUMBERS), "heartbeat_ms": pick(_NUMBERS), "software": pick(_TEXTS)}
        choices: tuple[list[Frame], ...] = (
            [frames.Hello()],
            [frames.Close(code=pick(_TEXTS), reason=pick(_TEXTS))],
            [frames.Close()],
            [frames.Ok(request=pick(_NUMBERS)), frames.Ping(request=pick(_NUMBERS))],
            [pick((frames.Reconnect(), frames.ConfirmFrame(frames.ConfirmKind.ACK, 1)))],
            [frames.PublishFrame(pick((0, 1, 2, 2**64 - 1)), False, sealed)],
            [frames.PublishFrame(seq, True, sealed) for seq in range(1, pick((3, 80)))],
            [frames.AckFrame(pick((0, 1, 2)), 1, b"")],
            [frames.Declare(request=0, queue={"name": _OWN_QUEUES[0]})],
            [frames.Consume(request=1, queue=_OWN_QUEUES[0], name="same", credit=9)] * 3,
            [frames.Fetch(request=1, queue=_OWN_QUEUES[0], messages=9)] * 2,
            [frames.Delete(request=1, queue=_OWN_QUEUES[0])],
        )
        async with self.connected(**hello) as connection:
            for _ in range(self.choices.randint(2, 5)):
                for frame in pick(choices):
                    write_unchecked(connection.transport, frame)
            await asyncio.sleep(pick((0.001, 0.1)))

    async def hoard(self, _connection: UncheckedConnection) -> None:
        """Ask for deliveries and for large answers, and neither read nor ack them."""
        queue = _OWN_QUEUES[1]
        async with self.connected() as connection:
            await connection.ask(frames.Declare, queue={"name": queue})
            large = _forgery.plaintext_of(bytes(40 * KIB))
            for _ in range(3):
                await connection.publish(
                    self.batch(self.key_of(_MALLORY), large, routing_key=queue)
                )
            connection.transport.pause_reading()
            connection.send(frames.Consume, queue=queue, credit=2**31)
            for _ in range(self.choices.choice((5, 270))):
                connection.send(frames.CrlGet)
            await asyncio.sleep(self.choices.choice((0.3, 3)))

    async def wrong_values(self, connection: UncheckedConnection) -> None:
        """Do anything with its own queues, with extreme values, and mostly without waiting."""
        pick = self.choices.choice
        payload = naming.queue_of(_MALLORY, self._payload)
        for name in (*_OWN_QUEUES, payload):
            connection.send(frames.Declare, queue={"name": name})
        for _ in range(12):
            queue = pick((*_OWN_QUEUES, *_OWN_QUEUES, ids.DEAD_PREFIX + _OWN_QUEUES[0], payload))
            if self.chance(0.35):
                await connection.publish(self._odd_batch(queue), pick((0, 0, 0, 0, 1, 2**64 - 1)))
            elif connection.deliveries and self.chance(0.15):
                await connection.ack(pick(connection.deliveries).tag, pick(_BITMAPS))
            else:
                kind, members = self._odd_request(connection, queue)
                connection.send(kind, **members)
        await connection.ask(frames.Ping)

    def _odd_batch(self, queue: str) -> bytes:
        pick, now = self.choices.choice, now_ms()
        changes: dict[str, Any] = {"routing_key": queue}
        if naming.parse_queue(queue) or self.chance(0.3):  # a chunk or a manifest, anywhere
            changes["batch_id"] = naming.batch_id(self._payload, pick((0, 1, 1, 2, 3)), now)
        changes |= pick(
            (
                *({}, {}, {}, {"exchange": _OWN_EXCHANGE}, {"expires_ms": now + 30}),
                {"created_ms": pick((0, now + 299_000, envelope.MAX_TIME_MS))},
                {"expires_ms": pick((1, envelope.MAX_TIME_MS))},
            )
        )
        sealed = self._sound_batch(**changes)
        return pick((b"", b"{}", sealed[:-1], sealed[:30])) if self.chance(0.1) else sealed

    def _odd_request(
        self, connection: UncheckedConnection, queue: str
    ) -> tuple[type[frames.Request], dict[str, Any]]:
        pick, flag = self.choices.choice, partial(self.chance, 0.5)
        number, text = pick(_NUMBERS), pick(_TEXTS)
        held = pick(connection.deliveries[-4:]) if connection.deliveries else None
        tag, consumer = (held.tag, held.consumer) if held else (number, number)
        target = pick((*_OWN_QUEUES, naming.queue_of(_MALLORY, self._payload), None))
        properties: Any = pick(
            (
                {pick(QUEUE_PROPERTIES): pick((*_NUMBERS, text, None, 1.5, True, []))},
                {"dead_letter_exchange": pick(("", _OWN_EXCHANGE)), "dead_letter_key": target},
                {pick(("ttl_ms", "ack_timeout_ms", "max_tries", "max_messages")): pick((1, 20))},
            )
        )
        route = frames.MessageRoute(routing_key=pick((queue, text)), receivers=(text,), size=number)
        nack = {"tag": tag, "bitmap": pick(_BITMAPS), "requeue": flag(), "tried": flag()}
        consume = {"queue": queue, "name": pick(("", "same", text)), "instance": text}
        binding = {"exchange": _OWN_EXCHANGE, "queue": queue, "routing_key": pick((queue, text))}
        request: Any = pick(
            (
                (frames.Declare, {"queue": {"name": _MALLORY + "." + text, **properties}}),
                (frames.Declare, {"queue": {"name": queue}, "route": route}),
                (frames.Declare, {"exchange": {"name": _OWN_EXCHANGE, "type": "topic"}}),
                *[(frames.Update, {"queue": queue, "properties": properties})] * 3,
                *[(frames.Bind, binding)] * 2,
                (frames.Unbind, binding),
                *[(frames.Consume, {**consume, "credit": pick((1, 9, number)), "shares": flag()})]
                * 3,
                *[(frames.Fetch, {"queue": queue, "messages": pick((1, 9, number))})] * 3,
                *[(frames.Nack, {**nack, "delay_ms": pick((None, number)), "reason": text})] * 5,
                (frames.Cancel, {"consumer": consumer, "release": flag()}),
                (frames.ReadPiece, {"tag": tag, "piece": pick((1, number))}),
                (frames.Peek, {"queue": queue, "batches": number}),
                (frames.Redrive, {"queue": queue, "messages": pick((None, number))}),
                (frames.Purge, {"queue": queue}),
                (frames.Delete, pick(({"queue": queue}, {"exchange": _OWN_EXCHANGE}, {}))),
                (frames.List, {"what": pick(("queues", text)), "prefix": text, "offset": number}),
                (frames.Trace, {"batch_id": pick((b"", ids.new_batch_id(now_ms())))}),
                (frames.KeyGet, {"client": text}),
                (frames.KeyPut, {"record": b"CMQR", "group": text, "replaces": number}),
                (frames.CrlPut, {"crl": pick((b"", b"0", self.identity.crl_ders[0]))}),
                (frames.CheckAccess, {"client": _MALLORY, "action": "purge", "object": text}),
            )
        )
        kind, members = request
        return kind, members


def _achieved(ledger: Ledger, promise: Checker) -> Iterator[str]:
    return (f"{_MALLORY}: {what}" for what in ledger.record(Trespasses).achieved[promise])


@with_an_honest_broker
def a_client_cant_read_anothers_inbox(ledger: Ledger) -> Iterator[str]:
    """A client can't peek at the inbox, list it, read its chunks, or bind a queue to get copies."""
    return _achieved(ledger, a_client_cant_read_anothers_inbox)


@with_an_honest_broker
def a_client_cant_take_messages_out_of_anothers_inbox(ledger: Ledger) -> Iterator[str]:
    """A client can't consume, fetch from, redrive, declare or update another's inbox."""
    return _achieved(ledger, a_client_cant_take_messages_out_of_anothers_inbox)


@with_an_honest_broker
def a_client_cant_register_a_key_for_another(ledger: Ledger) -> Iterator[str]:
    """The broker takes no record of another client or of another's group from it."""
    return _achieved(ledger, a_client_cant_register_a_key_for_another)


@with_an_honest_broker
def a_client_cant_publish_in_anothers_name(ledger: Ledger) -> Iterator[str]:
    """A client also can't republish another's batch, or publish to another's exchange or
    payload."""
    return _achieved(ledger, a_client_cant_publish_in_anothers_name)


@with_an_honest_broker
def a_client_cant_delete_or_purge_what_it_does_not_own(ledger: Ledger) -> Iterator[str]:
    """A client also can't bind or unbind another's queue."""
    return _achieved(ledger, a_client_cant_delete_or_purge_what_it_does_not_own)


@with_an_honest_broker
def a_client_cant_acknowledge_deliveries_of_another_connection(ledger: Ledger) -> Iterator[str]:
    """An ACK or NACK with another connection's tag leaves the messages in their queue."""
    return _achieved(ledger, a_client_cant_acknowledge_deliveries_of_another_connection)


@with_an_honest_broker
def a_client_cant_get_a_message_past_senders(ledger: Ledger) -> Iterator[str]:
    """No application is given a message of a client that its `senders=` don't name."""
    return _achieved(ledger, a_client_cant_get_a_message_past_senders)


@with_an_honest_broker
def a_client_cant_send_its_dead_letters_into_anothers_queue(ledger: Ledger) -> Iterator[str]:
    """The promise needs `foreign_dead_letters = "refuse"`, which is the default."""
    return _achieved(ledger, a_client_cant_send_its_dead_letters_into_anothers_queue)


def _achieve(promise: Checker, ledger: Ledger) -> None:
    ledger.record(Trespasses).achieved[promise].append("succeeded")


for _promise in (
    a_client_cant_read_anothers_inbox,
    a_client_cant_take_messages_out_of_anothers_inbox,
    a_client_cant_register_a_key_for_another,
    a_client_cant_publish_in_anothers_name,
    a_client_cant_delete_or_purge_what_it_does_not_own,
    a_client_cant_acknowledge_deliveries_of_another_connection,
    a_client_cant_get_a_message_past_senders,
    a_client_cant_send_its_dead_letters_into_anothers_queue,
):
    breach_of(_promise)(partial(_achieve, _promise))

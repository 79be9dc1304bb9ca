"""An Outbox orders its messages by `key=`, for receivers that do nothing to keep any order.

Their replicas share an Inbox and run several handlers, which fail and reject. The sender rolls
back, delays, cancels, retries and resends messages, and the broker loses its data.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple
from unittest.mock import DEFAULT, patch

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import rejected_messages
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.recovery import lost_messages
from ciphermq.errors import AlreadyDone, UsageError
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._store_loss import lose_store
from simulation.ledger import Handled, Ledger, Sent
from simulation.plaintext import reveals
from simulation.plan import EXCHANGE, OUTBOX_SENDER, RECEIVERS, Plan
from simulation.promises import breach_of, with_any_broker
from simulation.receivers import HandlerFailed
from simulation.world import World

KEYS: Final = tuple(f"{name} is an account that is a secret" for name in ("one", "two", "three"))
_MOST_MESSAGES: Final = 12
"""Each takes a batch, a receipt and their commits."""
_POLL: Final = 0.3
_LONG_AGO: Final = datetime(2020, 1, 1, tzinfo=UTC)


class Ending(NamedTuple):
    """What lets the next message of a key follow, at one receiver."""

    number: int
    receiver: str
    how: Literal["handled", "rejected", "cancelled", "forgotten"]


@dataclass
class KeyedMessages:
    """The committed messages, and what has become of them."""

    keys: dict[int, str | None] = field(default_factory=dict)
    """By the messages' numbers, which are in the order of their commits."""
    endings: list[Ending] = field(default_factory=list)
    """In their order. A message that was rejected or given up may be handled later."""
    holding: set[int] = field(default_factory=set)
    """The numbers of the messages that block their keys if they are rejected."""
    digests: set[bytes] = field(default_factory=set)
    """What stands for the keys in the sender's database."""
    stuck: list[str] = field(default_factory=list)
    accepted: list[str] = field(default_factory=list)
    """The arguments that were not refused together with a key."""

    def frees_key(self, ending: Ending) -> bool:
        return ending.how != "rejected" or ending.number not in self.holding

    def ahead_of(self, sent: Sent, receiver: str, ledger: Ledger) -> list[int]:
        """The earlier messages with its key, for that receiver."""
        key = self.keys.get(sent.number)
        return [
            each.number
            for each in ledger.sent[: sent.number]
            if key is not None and self.keys.get(each.number) == key and receiver in each.queues
        ]


class SenderKeys(Feature):
    share = 0.04
    only_with = ("overtaking",)
    faults = ("lost-store",)
    _server: Server | None = None

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._receivers = RECEIVERS if self.choices.random() < 0.15 else RECEIVERS[:1]
        self._losses = self.choices.choice((0, 0, 1, 2))

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        messages, seconds = min(plan.messages, _MOST_MESSAGES), min(plan.seconds, 4)
        return replace(plan, senders=(), receivers=(), messages=messages, seconds=seconds)

    def identities(self) -> Iterable[str]:
        return OUTBOX_SENDER, *self._receivers

    def prepare(self) -> None:
        self.sender = KeyedSender(self.world, self._receivers)

    async def set_up(self) -> None:
        for name in self._receivers:
            async with Application(self.world, name).connected() as client:
                await client.register_key()
                # The broker's own dead letters have no receipt.
                await client.update_queue(name, max_tries=self.choices.choice((1, 2, 20)))
        self.world.queues += self._receivers

    def programs(self) -> Iterable[Application]:
        yield self.sender
        yield from (Replica(self.world, name) for name in self._receivers)
        if self.choices.random() < 0.5:
            yield Replica(self.world, "replica", self._receivers[0])

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        self._server = server

    def inject(self, kind: str, choices: random.Random) -> None:
        if self._losses and self._server is not None and self.world.broker.engine is not None:
            self._losses -= 1
            lose_store(self.world, self._server, with_list=True)

    def finish(self) -> None:
        if not self.world.ledger.errors and (reason := self.sender.unfinished()):
            self.world.ledger.record(KeyedMessages).stuck.append(reason)


class _RolledBack(Exception):
    """Ends a transaction of the sender."""


class KeyedSender(Application):
    """Adds by `Outbox.add` or `Service.send`, relays, and sees to its failed messages."""

    def __init__(self, world: World, receivers: tuple[str, ...]) -> None:
        super().__init__(world, OUTBOX_SENDER)
        pick = self.choices.choice
        self._record = world.ledger.record(KeyedMessages)
        self._destinations = [receivers, *((each,) for each in receivers)]
        self._keys = KEYS[: pick((1, 2, 3))]
        self._policy = ciphermq.Receipts(
            resend_after=pick((0.2, 0.5)),
            max_attempts=pick((1, 2, None)),
            keep_payloads=pick((False, True)),
        )
        self._by_id: dict[str, Sent] = {}
        self._is_empty = False
        self._to_resend: set[str] = set()

    def unfinished(self) -> str | None:
        for sent, receiver in self._open():
            return f"{sent} has not ended at {receiver}"
        return None if self._is_empty else "the Outbox is not empty"

    def _open(self) -> list[tuple[Sent, str]]:
        ended = {each[:2] for each in self._record.endings if self._record.frees_key(each)}
        owed = ((sent, name) for sent in self._by_id.values() for name in sent.queues)
        return [(sent, name) for sent, name in owed if (sent.number, name) not in ended]

    async def work(self) -> None:
        world, self._is_empty = self.world, False
        file, identity = world.directory / "keyed.db", world.deployment.identity(self.name)
        options: dict[str, Any] = {"identity": identity, "receipts": self._policy}
        self._service = ciphermq.Service(self.name, database=file, **options)
        with ciphermq.Outbox(file, **options) as self._outbox:
            async with self.connected() as client, client.relay(self._outbox):
                while world.busy:
                    count = self._commit() if len(self._by_id) < world.plan.messages else 2
                    await self.pause(count)
                    await self._intervene(client)
                for to in sorted(self._to_resend):
                    self._resend(to)
                while True:
                    self._cancel_rejected()
                    self._retry_once_all_else_has_ended()
                    self._is_empty = not (self._outbox.promised or self._failed())
                    await asyncio.sleep(_POLL)

    def _commit(self) -> int:
        pick, count, added = self.choices.choice, self.choices.randint(1, 4), []
        with suppress(_RolledBack):
            with self._outbox.transaction() as db:
                for _ in range(count):
                    sent = self.world.ledger.new(self.name, pick(self._destinations), 8, None)
                    sent.outcome = "not stored"
                    sent.options["key"] = pick(self._keys) if self.choices.random() < 0.9 else None
                    sent.options["delay"] = pick((0.1, 1)) if self.choices.random() < 0.1 else None
                    if self.choices.random() < 0.5:
                        sent.options["on_reject"] = "continue"
                    elif sent.options["key"] is not None:
                        self._record.holding.add(sent.number)
                    added.append((self._add(db, sent), sent))
                if self.choices.random() < 0.1:
                    self._try_what_is_refused(db)
                if self.choices.random() < 0.1:
                    raise _RolledBack
            for message_id, sent in added:
                sent.outcome, self._by_id[message_id] = "unknown", sent
                self._record.keys[sent.number] = sent.options["key"]
                self.world.happened("commits a keyed message", f"{sent} {sent.options}")
            if db.execute(f"PRAGMA table_info({key_order.TABLE})").fetchall():
                rows = db.execute(f"SELECT digest FROM {key_order.TABLE}")
                self._record.digests.update(digest for (digest,) in rows)
            if self.choices.random() < 0.15:  # it was never sent, so no receipt can free its key
                self._cancel(pick(added)[0])
        return count

    def _add(self, db: sqlite3.Connection, sent: Sent) -> str:
        """Both ways share the order of a key, although each has its own data key."""
        options = {"to": sent.queues, "headers": sent.headers, **sent.options}
        if self.choices.random() < 0.3:
            return self._service.send(db, sent.payload, **options)
        return str(self._outbox.add(sent.payload, **options))

    def _try_what_is_refused(self, db: sqlite3.Connection) -> None:
        refused: list[dict[str, Any]] = [
            {"ttl": 60},
            {"receipts": False},
            {"receipts": False, "exchange": EXCHANGE},
        ]
        options = self.choices.choice(refused)
        with suppress(UsageError):
            self._service.send(db, b"", to=RECEIVERS[0], key=KEYS[0], **options)
            self._record.accepted.append(str(options))
            raise _RolledBack

    async def _intervene(self, client: ciphermq.Client) -> None:
        pick, failed = self.choices.choice, self._failed()
        ways = ("retry", "retry", "forget") if failed else ("rotate", "", "")
        match pick(("cancel", "resend", *ways)):
            case "cancel" if self._by_id:
                self._cancel(pick([*list(self._by_id)[-6:], *dict(failed)]))
            case "resend" if self._by_id and self._policy.keep_payloads:
                to = pick(list(self._by_id.values())).queues[0]
                self._resend(to, transactions=pick((2, 3, 1000)))
            case "retry":
                self._retry(pick(failed)[0])
            case "forget":
                for message_id, receiver in failed:
                    _end(self.world, Ending(self._by_id[message_id].number, receiver, "forgotten"))
                self._outbox.forget_failed(max(each.at_ms for each in self._outbox.failed()))
            case "rotate" if self.choices.random() < 0.5:
                await client.rotate_key()
                self.world.happened("made a new key")

    def _resend(self, to: str, transactions: int = 1000) -> None:
        """Stages each key of several messages, and is interrupted after so many transactions."""
        store = store_of(self._outbox)
        writes = [DEFAULT] * transactions + [_RolledBack]
        self._to_resend.add(to)
        with (
            patch.object(lost_messages, "_RESENT_TOGETHER", 1),
            patch.object(store, "write", wraps=store.write, side_effect=writes),
            suppress(_RolledBack),
        ):
            resent = self._outbox.resend(to=to, since=_LONG_AGO)
            self._to_resend.remove(to)
            self.world.happened("resends keyed messages", str(resent))

    def _cancel(self, message_id: str) -> None:
        if self._outbox.cancel(message_id):
            sent = self._by_id[message_id]
            for receiver in sent.queues:
                _end(self.world, Ending(sent.number, receiver, "cancelled"))

    def _cancel_rejected(self) -> None:
        """Cancel the rejected messages that block their keys."""
        for each in store_of(self._outbox).read(rejected_messages.listed(now_ms())):
            if each.holds_key:
                self._cancel(each.message_id)

    def _failed(self) -> list[tuple[str, str]]:
        """The ids and receivers of the failed messages that hold their keys."""
        return [
            (message_id, receiver)
            for entry in self._outbox.failed()
            if entry.code != "cancelled"
            for message_id in entry.message_ids
            for receiver in entry.receivers
        ]

    def _retry_once_all_else_has_ended(self) -> None:
        """A failed message must hold up no other key, and no other receiver."""
        failed, ledger = self._failed(), self.world.ledger
        holding = {(self._by_id[message_id].number, receiver) for message_id, receiver in failed}
        for sent, receiver in self._open():
            numbers = sent.number, *self._record.ahead_of(sent, receiver, ledger)
            if not any((number, receiver) in holding for number in numbers):
                return
        for message_id, _ in failed:
            self._retry(message_id)

    def _retry(self, message_id: str) -> None:
        if self._outbox.retry(message_id):
            self.world.happened("retries a keyed message", str(self._by_id[message_id]))


class Replica(Application):
    """Handles whatever comes, several messages at a time."""

    async def work(self) -> None:
        path = self.world.directory / f"{self.identity}.inbox"
        # Stored payloads would belong to one replica.
        stores = self.settings.store_payloads and "replica" not in self.world.applications
        with ciphermq.Inbox(path, store_payloads=stores) as self._inbox:
            async with self.connected() as client:
                receiver = client.receiver(
                    inbox=self._inbox, senders=[OUTBOX_SENDER], prefetch=self.settings.prefetch
                )
                slots = self.choices.choice((1, 3, 8))
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(receiver.run(self._handle, concurrency=slots))
                    while stores:
                        self._note_rejections()
                        await asyncio.sleep(_POLL)

    def _note_rejections(self) -> None:
        """An Inbox that stores payloads rejects the messages that have used up their attempts."""
        ledger = self.world.ledger
        for sent in filter(None, (ledger.origin(each.payload) for each in self._inbox.rejected())):
            ending = Ending(sent.number, self.identity, "rejected")
            if ending not in ledger.record(KeyedMessages).endings:
                _end(self.world, ending)

    async def _handle(self, message: ciphermq.Message) -> None:
        world = self.world
        sent = world.ledger.origin(message.payload)
        self._note_rejections()
        await asyncio.sleep(self.choices.choice((0, 0, 0.01, 0.05, 0.3 * world.busy)))
        luck = self.choices.random() if world.busy else 1
        if luck < 0.08 and sent is not None:
            _end(world, Ending(sent.number, self.identity, "rejected"))
            message.reject()
        elif luck < 0.14:
            message.nack(0.1)
        elif luck < 0.18:
            message.release()
        else:
            with suppress(AlreadyDone):
                with self._inbox.transaction(message):
                    if luck < 0.26:
                        raise HandlerFailed
                # With all of its headers: the hint for its receipt is not for applications.
                handled = Handled.of(self.identity, message, world.scheduler.now)
                world.ledger.handled.append(replace(handled, headers=dict(message.headers)))
                if sent is not None:
                    _end(world, Ending(sent.number, self.identity, "handled"))


def _end(world: World, ending: Ending) -> None:
    world.ledger.record(KeyedMessages).endings.append(ending)
    world.happened(f"a keyed message is {ending.how}", f"{ending.number} at {ending.receiver}")


@with_any_broker
def the_messages_of_a_senders_key_take_effect_in_order(ledger: Ledger) -> Iterator[str]:
    """A message overtakes only those that were given up, or rejected with "continue", before."""
    record, ended = ledger.record(KeyedMessages), set()
    for number, receiver, how in filter(record.frees_key, record.endings):
        ended.add((number, receiver))
        sent = ledger.sent[number]
        for earlier in record.ahead_of(sent, receiver, ledger) if how == "handled" else ():
            if (earlier, receiver) not in ended:
                yield f"{sent} has overtaken message {earlier} at {receiver}"


@with_any_broker
def no_key_stays_stuck_once_the_broker_behaves(ledger: Ledger) -> Iterator[str]:
    """The sender's only help is to retry failed messages, cancel rejected ones, and finish a
    resend.
    """
    yield from ledger.record(KeyedMessages).stuck


@with_any_broker
def the_broker_sees_no_senders_key(ledger: Ledger) -> Iterator[str]:
    """The broker sees neither a key, nor its hash, nor the digest that the Outbox stores."""
    record = ledger.record(KeyedMessages)
    keys = {key.encode() for key in record.keys.values() if key} | record.digests
    seen = b"".join(ledger.seen_by_broker) if keys else b""
    for key in sorted(keys):
        if reveals(seen, key):
            yield f"the broker has seen {key!r}"


@with_any_broker
def a_key_is_refused_where_it_cant_keep_the_order(ledger: Ledger) -> Iterator[str]:
    """The transaction goes on, without that message."""
    for options in ledger.record(KeyedMessages).accepted:
        yield f"a key was accepted with {options}"


@breach_of(the_messages_of_a_senders_key_take_effect_in_order)
def _overtaken(ledger: Ledger) -> None:
    record = ledger.record(KeyedMessages)
    record.keys = dict.fromkeys((0, 1), KEYS[0])
    record.endings = [Ending(1, "bob", "handled"), Ending(0, "bob", "handled")]


@breach_of(the_messages_of_a_senders_key_take_effect_in_order)
def _rejected_only_afterwards(ledger: Ledger) -> None:
    _overtaken(ledger)
    ledger.record(KeyedMessages).endings[1] = Ending(0, "bob", "rejected")


@breach_of(the_messages_of_a_senders_key_take_effect_in_order)
def _overtaken_while_rejected(ledger: Ledger) -> None:
    _overtaken(ledger)
    record = ledger.record(KeyedMessages)
    record.holding.add(0)
    record.endings.insert(0, Ending(0, "bob", "rejected"))


@breach_of(no_key_stays_stuck_once_the_broker_behaves)
def _stuck(ledger: Ledger) -> None:
    ledger.record(KeyedMessages).stuck.append("message 1 has not ended at bob")


@breach_of(the_broker_sees_no_senders_key)
def _in_the_clear(ledger: Ledger) -> None:
    ledger.record(KeyedMessages).keys[0] = KEYS[0]
    ledger.seen_by_broker.append(KEYS[0].encode())


@breach_of(a_key_is_refused_where_it_cant_keep_the_order)
def _with_a_ttl(ledger: Ledger) -> None:
    ledger.record(KeyedMessages).accepted.append("ttl")

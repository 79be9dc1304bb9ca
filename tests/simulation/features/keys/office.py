"""Four long-running clients and a group, in place of the usual senders and receivers.

The features of `LIFE_OF_KEYS` happen to them. An error doesn't end their processes, since what a
client remembers for too long is the usual fault here. When all is repaired, every sender must
reach every receiver again.

In half of the seeds an hour lasts a second, so that the clients' hourly checks happen. In the
others no hour passes, and what the docs promise "at the next connection" must suffice.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

import ciphermq
from ciphermq.client import maintenance
from ciphermq.client.connection import crl_updates
from ciphermq.client.outbox.relay import relay
from ciphermq.client.peer_keys.key_cache import KeyCache
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.errors import CipherMQError
from ciphermq.protocol import grouprecord, keyrecord
from ciphermq.protocol.cmq2.frames import DeliverFrame, Frame, KeyPut, Nack, PublishFrame
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.grouprecord import GroupRecord
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.server.assembly import check_dates
from ciphermq.server.settings import load_server_settings
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.helpers._ca import CaOperator
from simulation.features.helpers._opening import opened, with_group_keys
from simulation.ledger import Sent
from simulation.plan import BROKER, Plan
from simulation.promises import Excuse
from simulation.receivers import InboxReceiver
from simulation.senders import SendingApplication
from simulation.world import World

OWNER: Final = "erin"
SENDER: Final = "frank"
"""Sends to the group without owning it, in half of the seeds through an Outbox."""
MEMBER: Final = "gina"
LEAVER: Final = "hank"
"""A member that may be removed, or revoked for good."""
CLERKS: Final = (OWNER, SENDER, MEMBER, LEAVER)
GROUP: Final = f"{OWNER}/team"
LIFE_OF_KEYS: Final = (
    *("access-rules", "groups", "key-changes", "months"),
    *("restore", "revocation", "wrong-clock"),
)
GRACE: Final = 1.0
"""Seconds in which the broker notices a changed file."""
RELOAD: Final = 0.25
_SHORT: Final = 1.0
"""Seconds that stand for the hour, the key cache's lifetime, a CRL poll, and an Outbox's pause."""


class Office(Feature):
    share = 0.08
    only_with = (
        *LIFE_OF_KEYS,
        "audit-trail",
        "files",
        "forged-answers",
        "forged-records",
        "good-behaviour",
        "group-copies",
        "group-requests",
        "lost-office",
        "self-renewal",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.ca = CaOperator(world)
        self.hours_pass = self.choices.random() < 0.5 or "self-renewal" in world.plan.features
        self.owner_receives = self.choices.random() < 0.5
        """Otherwise its client never looks at its own key record."""
        self.needs_connections = False
        """Whether something counts only from the clients' next connections, or within the hour."""
        self.needs_group_renewal = False
        """Whether the docs ask for `ciphermq groups renew`."""
        self.clerks: list[Clerk] = []
        self.gone: set[str] = set()
        """The clients that are revoked for good."""
        self.records: list[GroupRecord] = []
        self.key_records: list[KeyRecord] = []
        """All records that the broker has received, whether it has stored them or not."""
        self.batches: dict[bytes, bytes] = {}
        self.refusals: dict[bytes, str] = {}
        """By batch id, the reason for which a receiver has made it a dead letter."""
        self.deleted_keys: dict[bytes, Opener] = {}
        self._deliveries: dict[tuple[TappedConnection, int], bytes] = {}
        self._holds: list[str] = []

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        plan = plan.with_settings(store_payloads=False, send_timeout=choices.choice((0.3, 2.0)))
        return replace(plan, senders=(), receivers=(), seconds=min(4.0, max(2.0, plan.seconds)))

    def identities(self) -> Iterable[str]:
        return CLERKS

    def prepare(self) -> None:
        changes: list[tuple[object, str, object]] = [
            (KeyCache.__init__, "__defaults__", (_SHORT,)),
            (crl_updates, "CRL_POLL", _SHORT),
            (relay, "OUTBOX_HOLD", _SHORT),
        ]
        if self.hours_pass:
            changes.append((maintenance, "MAINTENANCE_INTERVAL", _SHORT))
        for change in (patch.object(*each) for each in changes):
            change.start()
            self.world.operator.on_dispose.append(change.stop)
        self.clerks += [Clerk(self, name) for name in CLERKS]

    def server_settings(self) -> dict[str, dict[str, object]]:
        if {"months", "wrong-clock"} & {*self.world.plan.features}:
            check_dates(load_server_settings(self.world.deployment.config))
        return {"tls": {"reload_seconds": RELOAD}}

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        options.update(name=application.name, senders=[OWNER, SENDER], routes=[queue])
        options["limit"] = None

    async def set_up(self) -> None:
        for name in reversed(CLERKS):
            async with Application(self.world, name).connected() as client:
                await client.register_key()
                if name == OWNER:
                    await client.groups.create(GROUP, [MEMBER, LEAVER])
        self.world.queues += [*CLERKS, GROUP]

    def programs(self) -> Iterable[Application]:
        return self.clerks

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, KeyPut) and frame.group == GROUP:
            self.records.append(grouprecord.parse(frame.record).record)
        elif isinstance(frame, KeyPut) and not frame.group:
            self.key_records.append(keyrecord.parse(frame.record).record)
        elif isinstance(frame, PublishFrame):
            self.batches[read_header(frame.sealed).batch_id] = bytes(frame.sealed)
        elif isinstance(frame, Nack) and not frame.requeue:
            self.refusals[self._deliveries.get((connection, frame.tag), b"")] = frame.reason
        return (frame,)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, DeliverFrame):
            self._deliveries[connection, frame.tag] = read_header(frame.sealed).batch_id
        return (frame,)

    def repair(self) -> None:
        if self.needs_connections and not self.hours_pass:
            self.world.operator.after(0, self._reconnect_all)

    def _reconnect_all(self) -> None:
        self.ca.copy_crl_to_broker()
        self.world.programs[BROKER].process.kill()

    async def conclude(self) -> None:
        await asyncio.sleep(2 * _SHORT)
        for clerk in self.clerks:
            clerk.reach_everybody()

    # --- for the other features -----------------------------------------------------------------

    def clerk(self, name: str) -> Clerk:
        """The program of that name."""
        return next(each for each in self.clerks if each.name == name)

    def take_offline(self, name: str) -> None:
        """Kill a program, and keep it down until each such call has had its `bring_online`."""
        self._holds.append(name)
        self.world.programs[name].hold()
        self.world.scheduler.after(0, self.world.programs[name].process.kill)

    def bring_online(self, name: str) -> None:
        """The reverse of `take_offline`."""
        self._holds.remove(name)
        if name not in self._holds:
            self.world.programs[name].release()

    def keys_of(self, name: str) -> list[Opener]:
        """The sealing keys in a client's directory now."""
        return list(self.world.identity(name).keyring)

    def excuse_batches(self, batch_ids: Iterable[bytes], excuse: Excuse) -> None:
        """Exempt the messages of these batches from a promise."""
        if batches := [self.batches[each] for each in batch_ids]:
            keys = list(self.deleted_keys.values())
            keys += [key for name in CLERKS for key in self.keys_of(name)]
            keys = with_group_keys(OWNER, keys, self.records)
            for sent in opened(self.world.ledger, batches, keys):
                sent.excuse(excuse)

    def is_renewal_due(self) -> bool:
        """Whether a member waits for the group's next record, which takes a day by itself."""
        return self.needs_group_renewal or any(
            member.secret is None or member.secret.key_id in self.deleted_keys
            for member in self.records[-1].members
            if member.client not in self.gone
        )


def office_of(world: World) -> Office:
    """The feature that all of `LIFE_OF_KEYS` need."""
    return next(each for each in world.features if isinstance(each, Office))


class Clerk(InboxReceiver, SendingApplication):
    """Receives; the owner and `SENDER` also send."""

    def __init__(self, office: Office, name: str, identity: str | None = None) -> None:
        super().__init__(office.world, name, identity)
        self._office = office
        self.client: ciphermq.Client | None = None
        """That of its latest life that has connected."""
        self.seen_version = 0
        """The newest record of the group that a call has returned to it."""
        self.uses_outbox = name == SENDER and self.choices.random() < 0.5
        self.queues = [self.identity, *([GROUP] if self.identity in (MEMBER, LEAVER) else [])]
        if name == OWNER and not office.owner_receives:
            self.queues.clear()
        self.destinations: dict[str, str] = {}
        """By queue, the client or group for which it seals."""
        if name in (OWNER, SENDER):
            others = [] if self.uses_outbox else [LEAVER]
            if name == SENDER and office.owner_receives:
                others.append(OWNER)
            self.destinations = {each: each for each in (GROUP, MEMBER, *others)}
        self.is_last_round = False
        self._unreached: list[str] = []
        self._woken = asyncio.Event()
        self._lives = 0

    @property
    def crl_number(self) -> int:
        """The number of the client's CRL, or 0 while there is no client."""
        return self.client.identity.verifier.crl_number if self.client else 0

    def unfinished(self) -> str | None:
        if self.identity in self._office.gone:
            return None
        if not self.finished or self._unreached:
            return f"{self.name} is still sending, and hasn't reached {self._unreached}"
        if self.name == OWNER and self._office.is_renewal_due():
            return "the group can't be renewed for all its members"
        return InboxReceiver.unfinished(self)

    def reach_everybody(self) -> None:
        """Send one more message to each destination, until it is confirmed."""
        self.is_last_round = True
        self._unreached = [each for each in self.destinations if each not in self._office.gone]
        self._woken.set()

    def failed(self, what: str, error: CipherMQError) -> None:
        """Note an error after which this life goes on."""
        self.world.happened(f"{what} raises {type(error).__name__}", str(error))

    async def work(self) -> None:
        self.reset()
        self.finished, self._woken = False, asyncio.Event()
        self._lives += 1
        async with AsyncExitStack() as stack:
            files = self.world.directory / self.identity
            self.inbox = stack.enter_context(ciphermq.Inbox(files.with_suffix(".inbox")))
            self.client = client = await stack.enter_async_context(self.with_features())
            outbox = None
            if self.uses_outbox:
                outbox = stack.enter_context(
                    ciphermq.Outbox(files.with_suffix(".outbox"), plaintext=True)
                )
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for queue in self.queues:
                tasks.create_task(self._keep_consuming(client, queue))
            if self.name == OWNER:
                tasks.create_task(self._renew_when_due(client))
            if outbox is None:
                await self._send_directly(client)
            else:
                await self._send_through(client, outbox)

    async def _keep_consuming(self, client: ciphermq.Client, queue: str) -> None:
        while True:
            try:
                await self.consume(client, queue)
            except CipherMQError as error:
                self.failed("receiving", error)
            await asyncio.sleep(0.7)

    async def _renew_when_due(self, client: ciphermq.Client) -> None:
        while True:
            await asyncio.sleep(_SHORT)
            if not self.world.busy and self._office.is_renewal_due():
                try:
                    await client.groups.renew(GROUP)
                    self._office.needs_group_renewal = False
                except CipherMQError as error:
                    self.failed("renewing", error)

    def _message(self, queue: str) -> Sent:
        consumers = sum(queue in each.queues for each in self._office.clerks)
        return self.new((queue,), f"{self.name} {self._lives}" if consumers == 1 else None)

    def _any_queue(self) -> str:
        return self.choices.choice([GROUP, *self.destinations])

    def _route(self, queue: str) -> dict[str, Any]:
        to = self.destinations[queue]
        return {"to": to} if to == queue else {"to": to, "queue": queue}

    async def _next_round(self) -> None:
        self.finished = True
        while not self._unreached:
            self._woken.clear()
            await self._woken.wait()

    async def _send_directly(self, client: ciphermq.Client) -> None:
        senders = {queue: client.sender(**self._route(queue)) for queue in self.destinations}
        answers = []
        while self.world.busy and senders:
            queue = self._any_queue()
            answers.append(await self.post(senders[queue], self._message(queue)))
            await self.pause(2)
        if answers:
            await asyncio.wait(answers)
        while True:
            await self._next_round()
            sent = self._message(self._unreached[0])
            await asyncio.wait([await self.post(senders[self._unreached[0]], sent)])
            if sent.outcome == "confirmed":
                del self._unreached[0]
            else:
                await asyncio.sleep(3 * _SHORT)

    async def _send_through(self, client: ciphermq.Client, outbox: ciphermq.Outbox) -> None:
        def add(queue: str) -> None:
            sent = self._message(queue)
            outbox.add(sent.payload, headers=sent.headers, **self._route(queue), **sent.options)
            sent.outcome = "confirmed"

        async with client.relay(outbox) as running:
            while self.world.busy:
                add(self._any_queue())
                await self.pause(2)
            while True:
                await running.drained()
                await self._next_round()
                self.finished = False
                while self._unreached:
                    add(self._unreached.pop())

"""The direct sender makes requests, which the receivers answer."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import suppress

import ciphermq
from ciphermq.errors import CipherMQError
from simulation.applications import Application
from simulation.features import Feature
from simulation.ledger import Ledger, reply_to
from simulation.plan import DIRECT_SENDER, Plan
from simulation.promises import breach_of, with_any_broker


class Requests(Feature):
    share = 0.15

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(DIRECT_SENDER)

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        async with asyncio.TaskGroup() as requests:
            while application.name == DIRECT_SENDER and self.world.busy:
                requests.create_task(self._ask(client))
                await asyncio.sleep(self.world.plan.seconds * self.choices.expovariate(5))

    async def _ask(self, client: ciphermq.Client) -> None:
        to = self.choices.choice(self.world.plan.receivers)
        sent = self.world.ledger.new(DIRECT_SENDER, (to,), 8, None)
        with suppress(CipherMQError):
            reply = await client.request(to, sent.payload, headers=sent.headers, timeout=3)
            self.world.ledger.replies.append((sent, reply.sender, bytes(reply.payload)))
            self.world.happened("got a reply", str(sent))

    async def handled(self, application: Application, message: ciphermq.Message) -> None:
        if message.wants_reply:
            with suppress(CipherMQError):
                await message.reply(reply_to(bytes(message.payload)))


@with_any_broker
def a_reply_answers_its_request(ledger: Ledger) -> Iterator[str]:
    """A reply counts only if the client that was asked has signed it for that request."""
    for request, sender, payload in ledger.replies:
        if (sender,) != request.queues or payload != reply_to(request.payload):
            yield f"{request} got the reply {payload[:24]!r} from {sender}"


@breach_of(a_reply_answers_its_request)
def _another_answer(ledger: Ledger) -> None:
    ledger.replies.append((ledger.sent[0], "bob", b"another answer"))

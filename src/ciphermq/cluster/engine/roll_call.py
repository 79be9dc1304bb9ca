"""Asks all servers of a cluster a question, and finds out whether every one has answered.

No table lists the servers. But every server, of any version, consumes the queue `EXPIRED`. So each
answer says how many of that queue's consumers belong to the answering server. The answers are
complete when they add up to RabbitMQ's own count of consumers. An older server ignores the
question, and so shows up as a consumer that no answer accounts for.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from ciphermq._common.decoding import UNDECODABLE
from ciphermq.cluster.engine.declarations import EXPIRED, Declarations
from ciphermq.cluster.engine.notices import ServerNotices
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.errors import Refused

_QUESTION: Final = "question "
_ANSWER: Final = "answer "
_ANSWER_TIMEOUT: Final = 5.0
"""Seconds that the servers have to answer a question. The time is short, because some requests of
clients need two rounds of questions, and both must fit within the client's request timeout.
"""
_RECOUNT_INTERVAL: Final = 0.25


class RollQuestion(msgspec.Struct, frozen=True):
    """A question that one server puts to all servers, about some queues."""

    id: str
    subject: str
    queues: list[str]
    since_ms: int


class _RollAnswer(msgspec.Struct, frozen=True):
    id: str
    server: str
    consumers: int
    values: dict[str, int]


class RollResult(NamedTuple):
    """All servers' answers to a question, and whether every server has answered.

    Each answer maps names, usually of queues, to numbers.
    """

    answers: list[dict[str, int]]
    complete: bool


class RollCall:
    """Puts this server's questions to all servers, and answers every server's questions.

    A server answers its own questions too.
    """

    def __init__(
        self,
        notices: ServerNotices,
        declarations: Declarations,
        tasks: EngineTasks,
        consumers_here: Callable[[str], int],
    ) -> None:
        self._notices = notices
        self._declarations = declarations
        self._tasks = tasks
        self._consumers_here = consumers_here
        self._open: dict[str, asyncio.Queue[_RollAnswer]] = {}
        self.server = secrets.token_hex(8)
        """This server's random name in notices. It changes at each start."""
        self.subjects: dict[str, Callable[[RollQuestion], Awaitable[dict[str, int]]]] = {}
        """Maps each subject of questions, such as "takeover", to the function that gives this
        server's answer. If the function raises `Refused`, this server sends no answer.
        """

    async def ask(self, subject: str, queues: list[str], since_ms: int = 0) -> RollResult:
        """Ask all servers a question, and return their answers.

        This returns when all servers have answered, or after `_ANSWER_TIMEOUT`.
        """
        question = RollQuestion(secrets.token_hex(8), subject, queues, since_ms)
        arrived = self._open[question.id] = asyncio.Queue()
        answers: dict[str, _RollAnswer] = {}
        loop, complete = asyncio.get_running_loop(), False
        deadline = loop.time() + _ANSWER_TIMEOUT
        try:
            self._notices.send(_QUESTION + msgspec.json.encode(question).decode())
            while not complete and loop.time() < deadline:
                with suppress(TimeoutError):
                    answer = await asyncio.wait_for(arrived.get(), _RECOUNT_INTERVAL)
                    answers[answer.server] = answer
                if self.server in answers and arrived.empty():
                    # Every server consumes the queue `EXPIRED`, and each answer says how many
                    # consumers its server has there. So all servers have answered if these numbers
                    # add up to RabbitMQ's count of that queue's consumers. A count of 0 proves
                    # nothing, because RabbitMQ also reports 0 if the queue's leader is slow.
                    _, counted = await self._declarations.counts(EXPIRED)
                    complete = 0 < counted <= sum(each.consumers for each in answers.values())
        finally:
            del self._open[question.id]
        return RollResult([each.values for each in answers.values()], complete)

    def on_notice(self, notice: str) -> None:
        """Handle a question or an answer; ignore other notices."""
        with suppress(*UNDECODABLE):
            if notice.startswith(_QUESTION):
                question = msgspec.json.decode(notice.removeprefix(_QUESTION), type=RollQuestion)
                if question.subject in self.subjects:
                    self._tasks.start(self._answer(question))
            elif notice.startswith(_ANSWER):
                answer = msgspec.json.decode(notice.removeprefix(_ANSWER), type=_RollAnswer)
                if answer.id in self._open:
                    self._open[answer.id].put_nowait(answer)

    async def _answer(self, question: RollQuestion) -> None:
        with suppress(Refused, TimeoutError):
            async with asyncio.timeout(_ANSWER_TIMEOUT):
                # The asking server counts the consumers of the queue `EXPIRED` to know when all
                # servers have answered. If this server has just started or reconnected, it may not
                # consume that queue yet. Wait until it does, so that our answer includes our
                # consumer.
                while not self._consumers_here(EXPIRED):  # noqa: ASYNC110  (there is no event)
                    await asyncio.sleep(_RECOUNT_INTERVAL)
            values = await self.subjects[question.subject](question)
            answer = _RollAnswer(question.id, self.server, self._consumers_here(EXPIRED), values)
            self._notices.send(_ANSWER + msgspec.json.encode(answer).decode())

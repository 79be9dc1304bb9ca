"""The work of ``ciphermq send --json-lines --outbox``: stores lines, and relays the Outbox.

The lines of one read share a transaction, together with the entries of their callers' ids in the
`SentIndex`. They are answered after its commit. So a caller that repeats every unanswered line
after a kill loses no message and doubles none.

Storing needs no broker. So the command connects in the background, and takes lines meanwhile.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq.cli.messages.json_lines import JsonMessage, ParsedLine, read_messages
from ciphermq.cli.messages.json_output import Answer, JsonOutput
from ciphermq.cli.messages.outbox_run import convert_outbox
from ciphermq.cli.messages.outbox_tidying import shrink
from ciphermq.cli.messages.outcome_feed import OutcomeFeed, outcome_lines
from ciphermq.cli.messages.send_run import SendPlan, warn
from ciphermq.cli.messages.sent_index import SentIndex
from ciphermq.client.outbox import outcomes, row_states
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.options import LARGEST_ROW, SendOptions
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import BatchTooLarge, CipherMQError, OutboxFull, UsageError, WaitTimeout
from ciphermq.protocol.body import encoded_size
from ciphermq.protocol.message import OutgoingMessage

if TYPE_CHECKING:
    from ciphermq.cli.messages.input import Input
    from ciphermq.client.client import Client
    from ciphermq.client.outbox.relay.relay import Relay
    from ciphermq.identity.identity import Identity

_RECEIPTS: Final = Receipts(max_attempts=None)
"""The Outbox's settings. As in a service, a receiver's long outage must not fail any message."""

_POLL: Final = 0.05
_TIDY_INTERVAL: Final = 60.0


def open_outbox(plan: SendPlan, file: Path, identity: Identity) -> Outbox:
    """Open the Outbox `file` with the settings for a `JsonOutboxRun`."""
    return Outbox(file, identity=identity, receipts=False if plan.exchange else _RECEIPTS)


class JsonOutboxRun:
    """One run, which lasts until the input has ended and the broker has every message."""

    def __init__(self, plan: SendPlan, outbox: Outbox, output: JsonOutput) -> None:
        self._plan = plan
        self._outbox = outbox
        self._store = store_of(outbox)
        self._output = output
        # A wrong option would fail every line, so it ends the command at once.
        SendOptions(**plan.outbox_options).checked(self._store.receipts, now_ms())
        # Once a line is stored, the file counts as encrypted. So this can't wait for the relay.
        convert_outbox(outbox, plan)
        self._index = SentIndex(outbox)
        self._feed = OutcomeFeed(outbox, output)
        self._client: Client | None = None
        self._relay: Relay | None = None
        """The running relay, or None until the broker has first been reached."""
        self._added = 0

    async def send(self, source: Input, connecting: AbstractAsyncContextManager[Client]) -> None:
        """Answer each line of `source`. Raises `WaitTimeout` if messages stay unsent at the end."""
        intake = asyncio.create_task(self._take_input(source))
        relaying = asyncio.create_task(self._run_relay(connecting))
        try:
            await self._watch(intake, relaying)
            await relaying
        finally:
            intake.cancel()
            relaying.cancel()
            await asyncio.gather(intake, relaying, return_exceptions=True)
        while await self._feed.print_news():
            pass
        shrink(self._outbox)

    async def _run_relay(self, connecting: AbstractAsyncContextManager[Client]) -> None:
        # A killed caller's previous child may still be relaying. So we stand by until it has ended.
        async with connecting as client, client.relay(self._outbox, standby=True) as relay:
            self._client, self._relay = client, relay
            await relay.supervise()

    @property
    def _confirmed(self) -> int:
        return 0 if self._relay is None else self._relay.confirmed

    # --- lines ------------------------------------------------------------------------------

    async def _take_input(self, source: Input) -> None:
        has_warned = False
        async for lines in read_messages(source, self._plan):
            pending = list(map(_check_size, lines))
            while full := await self._store_lines(pending):
                if not has_warned:
                    warn(f"lines wait whenever the Outbox is full: {full}")
                    has_warned = True
                await asyncio.sleep(_POLL)
            # Messages through an exchange get no receipts, so the Outbox sets no limit for them.
            most = _RECEIPTS.max_messages
            while self._plan.exchange and self._added - self._confirmed >= most:  # noqa: ASYNC110
                await asyncio.sleep(_POLL)

    async def _store_lines(self, pending: list[ParsedLine]) -> OutboxFull | None:
        """Store and answer lines, and remove them from `pending`. Return why any remain."""
        answers: list[Answer] = []
        full = None
        with self._outbox.transaction() as database:
            try:
                for group in _groups(pending):
                    if isinstance(group, CipherMQError):
                        answers.append(group)
                    else:
                        answers += self._add(database, group)
            except OutboxFull as error:  # it is raised before anything of the group is written
                full = error
        del pending[: len(answers)]
        # The caller may have been killed before it read the outcome of a duplicate's first line.
        stored = (answer for answer in answers if not isinstance(answer, CipherMQError))
        repeated = (str(answer["id"]) for answer in stored if "duplicate" in answer)
        known = outcome_lines(self._store.read(outcomes.state(each)) for each in repeated)
        await self._output.print_answers(answers, known)
        return full

    def _add(self, database: sqlite3.Connection, group: list[JsonMessage]) -> list[Answer]:
        """Add the messages that are not known yet, and return the answers to all of them."""
        known = [self._answer_if_known(database, line) for line in group]
        new = [line for line, answer in zip(group, known, strict=True) if answer is None]
        try:
            ids = self._add_new(new) if new else []
        except UsageError as error:
            return [answer or error for answer in known]
        for line, message_id in zip(new, ids, strict=True):
            if line.callers_id is not None:
                self._index.put(database, self._name(line), [message_id, _digest(line)])
        self._added += len(new)
        unused = iter(ids)
        return [answer or {"id": next(unused)} for answer in known]

    def _add_new(self, lines: list[JsonMessage]) -> list[str]:
        options, first = self._plan.outbox_options, lines[0]
        if first.key is None:
            ids: list[str] = []
            self._outbox.add_many(map(_outgoing, lines), message_ids=ids, **options)
            return ids
        options |= {"headers": first.headers, "content_type": first.content_type, "key": first.key}
        return [cast("str", self._outbox.add(first.payload, **options))]

    def _answer_if_known(self, database: sqlite3.Connection, line: JsonMessage) -> Answer | None:
        if line.callers_id is None:
            return None
        if (entry := self._index.get(database, self._name(line))) is None:
            return None
        self._index.put(database, self._name(line), entry)
        message_id, digest = entry
        if digest == _digest(line):
            return {"id": message_id, "duplicate": True}
        reason = f"this id came before with another payload, headers or key, as {message_id}"
        return UsageError(f"{reason}: give each message its own id")

    def _name(self, line: JsonMessage) -> list[object]:
        return ["id", self._plan.destination, line.callers_id]

    # --- outcomes, and the end --------------------------------------------------------------

    async def _watch(self, intake: asyncio.Task[None], relaying: asyncio.Task[None]) -> None:
        """Print outcomes, and stop the relay once the input has ended and all of it is sent."""
        loop = asyncio.get_running_loop()
        progress, progress_at, tidy_at = None, loop.time(), loop.time() + _TIDY_INTERVAL
        while not relaying.done():
            has_news = await self._feed.print_news()
            relay = self._relay
            confirmed = None if relay is None else relay.confirmed
            if has_news or not intake.done() or confirmed != progress:
                progress, progress_at = confirmed, loop.time()
            if intake.done():
                intake.result()
                # Only the broker can tell whether it still has the messages of earlier runs.
                if relay is not None and not self._store.read(_has_unsent(self._broker_store())):
                    await self._index.tidy(self._client)
                    relay.stop()
                    return
                limit = self._plan.confirm_timeout
                if relay is None:
                    limit = max(limit, limits.CONNECT_TIMEOUT)
                if loop.time() - progress_at > limit:
                    raise self._timeout_error(limit)
            if loop.time() > tidy_at:
                await self._index.tidy(self._client)
                tidy_at = loop.time() + _TIDY_INTERVAL
            await asyncio.sleep(_POLL / 10 if has_news else _POLL)

    def _broker_store(self) -> str:
        """Return the id of the connected broker's data, or no text if none is connected."""
        connection = self._client and self._client._context.connection.current  # noqa: SLF001
        return connection.hello.store_id.encode().hex() if connection else ""

    def _timeout_error(self, limit: float) -> WaitTimeout:
        status = self._outbox.status()
        is_connected = self._client is not None and self._client.connected
        cause = self._relay and self._relay.refusal if is_connected else "it is not connected"
        return WaitTimeout(
            f"no progress within {limit:g} s. These messages stay stored, and "
            f"the next run goes on with them: {status.held} held by their ordering keys, "
            f"{status.waiting} not confirmed by the broker{f' ({cause})' if cause else ''}, and "
            f"{status.owed} without a receipt. "
            f"See `ciphermq outbox status {shell_words(self._outbox.path)}`"
        )


def _has_unsent(broker_store: str) -> Operation[bool]:
    """Return whether the broker lacks a message. The relay may not have noticed a loss yet."""
    waiting = "EXISTS (SELECT 1 FROM ciphermq_outbox_waiting WHERE {})".format
    rows = yield Sql(
        "SELECT 1 FROM ciphermq_outbox_relay WHERE EXISTS (SELECT 1 FROM ciphermq_outbox_sealed)"  # noqa: S608
        f" OR {waiting(row_states.IS_TO_SEND)} OR {waiting(f'NOT {row_states.IS_SENT}')}"
        f" OR ($1 NOT IN ('', store) AND {waiting(row_states.IS_SENT)})",
        broker_store,
    )
    return bool(rows)


def _groups(lines: list[ParsedLine]) -> Iterator[list[JsonMessage] | CipherMQError]:
    """Yield the messages that can be added together, and the errors between them, in order.

    A message with an ordering key needs a row of its own. A repeated id must find the entry of its
    first line.
    """
    group: list[JsonMessage] = []
    ids: set[str] = set()
    for line in lines:
        if group and (
            isinstance(line, CipherMQError)
            or (group[0].key, line.key) != (None, None)
            or line.callers_id in ids
        ):
            yield group
            group, ids = [], set()
        if isinstance(line, CipherMQError):
            yield line
        else:
            group.append(line)
            if line.callers_id is not None:
                ids.add(line.callers_id)
    if group:
        yield group


def _check_size(line: ParsedLine) -> ParsedLine:
    """Return an error in place of a message that no row can hold, which would fail its group."""
    if isinstance(line, JsonMessage):
        try:
            encoded_size(_outgoing(line), LARGEST_ROW)
        except BatchTooLarge as error:
            cause = str(error).partition(". ")[0]
            return BatchTooLarge(f"{cause}. Split the payload, or send it as a file with --whole")
        except UsageError as error:
            return error
    return line


def _outgoing(line: JsonMessage) -> OutgoingMessage:
    return OutgoingMessage(line.payload, line.headers, line.content_type, now_ms())


def _digest(line: JsonMessage) -> str:
    described = json.dumps([sorted(line.headers.items()), line.content_type, line.key])
    return sha256(described.encode() + line.payload).hexdigest()[:32]

"""What the Outboxes in SQLite and in PostgreSQL have in common for an application: making rows,
and looking at messages."""

from __future__ import annotations

import asyncio
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import Final, NamedTuple, Protocol, TypeVar, cast

from ciphermq._common import arguments, clock, limits
from ciphermq._common.quantities import Seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.outbox import key_order, lost_messages, marks, outcomes
from ciphermq.client.outbox.capacity import IF_SENT, IF_WAITING, OutboxCapacity
from ciphermq.client.outbox.data_keys import AddingKey, hold_sealing_keys
from ciphermq.client.outbox.key_order import HELD, OrderKey
from ciphermq.client.outbox.lost_messages import ResentMessages
from ciphermq.client.outbox.outcomes import FailedMessages, MessageState
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.status import OutboxStatus, read_status
from ciphermq.client.sending.outgoing import due_ms, expiry_ms, outgoing_message
from ciphermq.client.sending.sealing import Route
from ciphermq.client.sending.splitting import bodies
from ciphermq.crypto.sealing.rows import RowClaims, RowKey
from ciphermq.errors import UsageError, WaitTimeout
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.body import Body, encoded_size
from ciphermq.protocol.message import OutgoingMessage, Payload

T = TypeVar("T")

STATE_POLL: Final = 0.5  # limit
"""The longest time between two looks of `Outbox.wait`. It looks more often at first."""

INSERT_ROW: Final = (
    "INSERT INTO ciphermq_outbox_waiting"
    " (route, count, expires_ms, due_ms, body, id, data_key, receipts, unsettled, again_ms)"
    " SELECT $1::bigint, $2::int, $3::bigint, $4::bigint, $5::bytea, $6::bytea, $7::bytea,"
    f" $8::int, $9::bytea, CASE WHEN $8::int = {HELD} THEN -{HELD} ELSE 0 END"
)

_LARGEST_ROW: Final = limits.COMMON_PLAINTEXT
"""Any broker takes it: a message that is refused later would hold up those behind it."""

_PENDING: Final = ("waiting", "sent")
_RETRIED_TOGETHER: Final = 100
"""Rows in one transaction of `retry`, which the relay has to wait for."""

_log = get_logger("client")


class RelayDatabase(Protocol):
    """A relay's own connection to an Outbox. One thread uses it, and each call may block.

    Failures raise `StoreError`.
    """

    place: str
    """Names the database in messages."""
    deposed: bool
    """Whether the last failure was only that another relay may have taken over, or that the tables
    may have been restored."""

    @property
    def active(self) -> bool:
        """Whether this relay may send. A failure can end that: then it reads the tables anew."""

    def open(self) -> None:
        """Connect, and check the tables."""

    def acquire(self) -> bool:
        """Become the active relay, unless another is."""

    def listen(self, wake: Callable[[], None]) -> None:
        """Call `wake`, in any thread, when another process reports a commit. This doesn't block."""

    def watching(self, condition: str, wake: Callable[[], None]) -> AbstractContextManager[float]:
        """Poll in place of an idle relay, and call `wake` once `condition` holds. Yields how long
        the relay may sleep. This doesn't block."""

    def renew(self) -> None:
        """Stay the active relay. It is called often."""

    def may_be_restored(self) -> Operation[bool]:
        """Whether the tables may lack commits of an earlier relay. A relay's first write asks."""

    def check_route(self, number: int, route: Route) -> None:
        """Stop being the active relay, and raise, if this number is now another route's."""

    def read(self, operation: Operation[T]) -> T:
        """Perform an operation that changes nothing."""

    def write(self, operation: Operation[T]) -> T:
        """Perform an operation in one transaction, if this is still the active relay."""

    def wipe_log(self) -> bool:
        """Remove deleted rows from the database's log, where that is possible; False: not now."""

    def close(self) -> None:
        """Let another relay take over, and disconnect."""


class Addition(NamedTuple):
    """The checked arguments of one `add_many`."""

    routes: list[Route]
    expires_ms: int
    due_ms: int
    receipts: Receipts | None
    """None: the messages ask for no receipts, and the broker's confirmation settles them."""
    order_key: bytes | None = None


class OutboxBase(ABC):
    """The part of an Outbox that doesn't depend on its database."""

    def __init__(
        self, keys: AddingKey | None, receipts: bool | Receipts, now: Callable[[], float]
    ) -> None:
        if not isinstance(receipts, bool | Receipts):
            raise UsageError(f"receipts is True, False or a Receipts object, not {receipts!r}")
        if receipts and keys is None:
            raise UsageError(
                "an Outbox with receipts keeps messages for long, so it must encrypt them: give it "
                "the sender's `identity`"
            )
        self._keys = keys
        self._receipts = Receipts() if receipts is True else receipts or None
        self._clock = now
        self._capacity = OutboxCapacity()
        self._held_key = b""
        """The sealing key that was the current one at the last `hold_sealing_keys`."""
        self._active_relays: dict[int, Callable[[], None]] = {}
        """Wakes this object's relay while that is the active one. By process, for a fork."""

    @abstractmethod
    def _place(self) -> str:
        """The `RelayDatabase.place` of this Outbox."""

    @abstractmethod
    def _read(self, operation: Operation[T]) -> T: ...

    @abstractmethod
    async def _read_async(self, operation: Operation[T]) -> T: ...

    @abstractmethod
    def _write(self, operation: Operation[T]) -> T: ...

    @abstractmethod
    def _route_number(self, route: Route, key: RowKey) -> Operation[int]:
        """The route's number. This or `_insert` stores the route and the key unless they are
        there. Nothing of that may be cached: the transaction may be rolled back."""

    @abstractmethod
    def _insert(self, row: tuple[object, ...], route: Route, key: RowKey) -> Operation[int]:
        """Store a row, which has the values for `INSERT_ROW`, and return its `seq`."""

    @abstractmethod
    def _require_order_table(self) -> Operation[None]:
        """Create the table of `key_order`, or raise `StoreError`, unless it is there."""

    @abstractmethod
    def _relay_database(self, *, standby: bool) -> RelayDatabase: ...

    def for_relay(self, *, standby: bool) -> tuple[RelayDatabase, Receipts | None, bool]:
        """Internal: give a relay what it needs.

        `standby`: whether the relay waits while another is active. Returns its connection, not yet
        open; the settings of receipts; and whether all rows must be encrypted.
        """
        database = self._relay_database(standby=standby)
        return database, self._receipts, self._keys is not None

    def _wake_own_relay(self) -> bool:
        """Wake the active relay if it is this object's, and tell whether it is."""
        if (wake := self._active_relays.get(os.getpid())) is not None:
            wake()
        return wake is not None

    # --- adding -----------------------------------------------------------------------------

    def _addition(
        self,
        to: str | Iterable[str],
        queue: str | None,
        exchange: str,
        routing_key: str,
        ttl: Seconds | None,
        delay: Seconds | None,
        at: datetime | None,
        *,
        receipts: bool = True,
        key: OrderKey | None = None,
    ) -> Addition:
        """Check the arguments. Without `receipts`, even an Outbox with receipts asks for none."""
        asked = self._receipts if receipts else None
        route = Route.of(to, queue=queue, exchange=exchange, routing_key=routing_key)
        if key is not None:
            key = key_order.checked(key, route, receipts=bool(asked), expires=ttl is not None)
        if asked and route.exchange:
            raise UsageError(
                "a sender can't know who owes a receipt for a message through an exchange: send "
                "it to inboxes or a queue, or through an Outbox without receipts"
            )
        now = int(self._clock() * 1000)
        expires_ms = expiry_ms(now, ttl)
        # Each inbox gets a row of its own, so that one receiver's absence concerns no other.
        apart = asked and not route.routing_key
        routes = [Route(name) for name in route.to] if apart else [route]
        return Addition(routes, expires_ms, due_ms(now, delay, at, expires_ms), asked, key)

    def _add_one(
        self,
        payload: Payload,
        data_key: RowKey,
        *,
        receipts: bool,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        key: OrderKey | None = None,
    ) -> Operation[list[tuple[bytes, int]]]:
        """The operation of `add`, for callers that decide on `receipts` for each message."""
        message = outgoing_message(payload, headers, content_type)
        addition = self._addition(
            to, queue, exchange, routing_key, ttl, delay, at, receipts=receipts, key=key
        )
        encoded_size(message, _LARGEST_ROW)
        return self._add_bodies([Body.of([message])], addition, data_key)

    def _add(
        self,
        messages: Iterable[Payload | OutgoingMessage],
        addition: Addition,
        key: RowKey,
        source: str | None = None,
        position: int = 0,
    ) -> Operation[list[tuple[bytes, int]]]:
        """Store encrypted rows. Returns each row's id and its number of messages."""
        added = yield from self._add_bodies(bodies(messages, most=_LARGEST_ROW), addition, key)
        if source is not None:
            yield from marks.store(source, position)
        return added

    def _add_bodies(
        self, plaintexts: Iterable[Body], addition: Addition, key: RowKey
    ) -> Operation[list[tuple[bytes, int]]]:
        routes, expires_ms, due, receipts, order_key = addition
        if keyed := order_key is not None:
            yield from self._require_order_table()
        numbers = []
        for route in routes:
            numbers.append((yield from self._route_number(route, key)))
            if receipts is not None:
                most, now = receipts.max_messages, int(self._clock() * 1000)
                yield from self._capacity.check(numbers[-1], route, most, now, keyed=keyed)
        yield from self._hold_keys()
        added, new_id = [], ids.new_keyed_id if keyed else ids.new_batch_id
        for body in plaintexts:
            base_id, asks = new_id(int(self._clock() * 1000)), receipts is not None
            everything = bitmap.full(body.count).to_bytes((body.count + 7) // 8, "little")
            for number, route in zip(numbers, routes, strict=True):
                where = route.to, route.exchange, route.routing_key
                claims = RowClaims(base_id, body.count, expires_ms, due, asks, *where)
                row = (
                    *(number, body.count, expires_ms, due, key.encrypt(body.data, claims)),
                    *(base_id, key.id, HELD if keyed else int(asks), everything),
                )
                seq = yield from self._insert(row, route, key)
                if order_key is not None:
                    yield from key_order.enter((base_id, number), seq, route, order_key)
                self._capacity.use(route, body.count, keyed=keyed)
            added.append((base_id, body.count))
        return added

    def _hold_keys(self) -> Operation[None]:
        """Protect the rows from key rotation. It takes statements only once for each period."""
        if self._keys is not None:
            identity = self._keys.identity
            if (key_id := identity.current_key.key_id) != self._held_key:
                yield from hold_sealing_keys(identity, self._place)
                self._held_key = key_id

    @staticmethod
    def _checked_source(
        source: object, position: object, message_ids: object
    ) -> tuple[str | None, int]:
        """Checks the arguments that `add_many` uses only after it has written its rows."""
        if message_ids is not None and not isinstance(message_ids, MutableSequence):
            raise arguments.wrong("message_ids", "a list", message_ids)
        if source is None:
            return None, 0
        return arguments.text("source", source), arguments.count("position", position, -(1 << 63))

    @staticmethod
    def _counted(added: list[tuple[bytes, int]], message_ids: list[str] | None) -> int:
        """The result of `add_many`."""
        if message_ids is not None:
            for base_id, count in added:
                message_ids += (ids.message_id(base_id, index) for index in range(count))
        return sum(count for _, count in added)

    # --- looking ----------------------------------------------------------------------------

    def position(self, source: str) -> int:
        """Look up how far a source has been added.

        Args:
            source: The name that was given to `add_many`.

        Returns:
            The last stored position, or 0.

        Raises:
            StoreError: The Outbox can't be read.
        """
        source = arguments.text("source", source)
        return self._read(
            _number("SELECT position FROM ciphermq_outbox_source WHERE source = $1::text", source)
        )

    @property
    def promised(self) -> int:
        """The number of messages that were added and are not known to be confirmed or failed.

        With receipts, it is the number of receipts that are owed.
        """
        return self._read(
            _number(
                "SELECT ((SELECT coalesce(sum(count - settled), 0) FROM ciphermq_outbox_waiting)"
                " + (SELECT coalesce(sum(count), 0) FROM ciphermq_outbox_sealed"
                " WHERE kept = ''))::bigint"
            )
        )

    def status(self) -> OutboxStatus:
        """Count the messages in each state. This reads every row, without its payload.

        Returns:
            The counts, and the age of the oldest message.

        Raises:
            StoreError: The Outbox can't be read.
        """
        return self._read(read_status(int(self._clock() * 1000)))

    def failed(self) -> list[FailedMessages]:
        """List the messages that the relay has stopped sending, for example for lack of a receipt.

        An earlier attempt may have delivered them all the same. If their receipt comes later, they
        leave this list.

        Returns:
            A `FailedMessages` for each batch or row, oldest first.

        Raises:
            StoreError: The Outbox can't be read.
        """
        return self._read(outcomes.failed(int(self._clock() * 1000)))

    def retry(self, *message_ids: str) -> int:
        """Have failed messages sent again under their ids, behind those that wait now.

        An Outbox with an `identity` keeps a failed message's encrypted payload until its time to
        live is over, or until `cancel` or `forget_failed`. A forged or revoked row is never sent.
        An Outbox without an `identity` keeps no failed payloads, so nothing can be retried.
        A message with a `key` keeps its place in that key.

        Args:
            *message_ids: What `add` has returned, or `FailedMessages.message_ids`.

        Returns:
            How many of them wait again. The others have not failed, or are not `retryable`.

        Raises:
            UsageError: One of them is no message id.
            StoreError: The Outbox can't be written. Some messages may wait again already.
        """
        rows, now = list(outcomes.by_row(message_ids).items()), int(self._clock() * 1000)
        return sum(
            self._write(outcomes.retry(rows[at : at + _RETRIED_TOGETHER], now))
            for at in range(0, len(rows), _RETRIED_TOGETHER)
        )

    def resend(self, *, to: str, since: datetime) -> ResentMessages:
        """Have the messages sent again that a receiver has lost in a restore of its database.

        The messages keep their ids, so the receiver's Inbox drops those that it knows. They go
        oldest first, behind those that wait now. This needs their payloads, which only a relay with
        `Receipts(keep_payloads=True)` keeps, for `Receipts.keep`. Messages with a `key` return to
        their places in that key.

        The messages that lack the receiver's receipt go again too, since a receipt from before the
        restore may still be on its way. So call this after the restore.

        Args:
            to: The client or group that has lost them.
            since: All are sent whose receipt "done" has come at this time or later. A time without
                a time zone is local time. If the receiver's Inbox has `remember`, the time must lie
                within that: the Inbox refuses older messages without a receipt, until you `cancel`.

        Returns:
            How many messages wait again, and how many were left out.

        Raises:
            UsageError: The Outbox has had no message for `to`, or `since` is no time in the past.
            StoreError: The Outbox can't be written. Some messages may wait again already, and
                another call adds the rest.
        """
        ids.check_receiver(arguments.text("to", to))
        if not isinstance(cast("object", since), datetime):
            raise arguments.wrong("since", "a datetime", since)
        now = int(self._clock() * 1000)
        try:
            since_ms = math.floor(since.timestamp() * 1000)
        except (ValueError, OverflowError, OSError) as error:
            raise UsageError(f"since is out of range: {error}") from None
        if since_ms > now:
            raise UsageError(f"since is in the future ({since}): check its time zone")
        return lost_messages.resend(to, since_ms, now, self._read, self._write)

    def forget_failed(self, until_ms: int) -> None:
        """Remove entries from `failed`, and delete their payloads. Their keys go on.

        Args:
            until_ms: The `at_ms` of the last one to remove. All that failed until then go.

        Raises:
            StoreError: The Outbox can't be written.
        """
        until_ms = arguments.size("until_ms", until_ms)
        self._write(outcomes.forget_failed(until_ms))

    def state(self, message_id: str) -> MessageState:
        """Look up what has become of a message.

        Args:
            message_id: What `add` has returned.

        Returns:
            Its state, with the receipts that have come.

        Raises:
            UsageError: The Outbox has no receipts, or this is no message id.
            StoreError: The Outbox can't be read.
        """
        return self._read(self._state(message_id))

    def wait(self, message_id: str, limit: Seconds | None = None) -> MessageState:
        """Block until no receipt is owed for a message. A relay must be running, in any process.

        In an event loop, use `wait_async`: this call would stop a relay of that loop too.

        Args:
            message_id: What `add` has returned. Commit its transaction first.
            limit: How long to wait. None: forever.

        Returns:
            Its state: `done`, `rejected`, `failed` or `unknown`.

        Raises:
            WaitTimeout: `limit` has passed.
            UsageError: The Outbox has no receipts, or this is no message id.
            StoreError: The Outbox can't be read.
        """
        pauses = _pauses(arguments.optional_seconds("limit", limit))
        while (found := self.state(message_id)).status in _PENDING:
            clock.source.sleep(_next_pause(pauses, found))
        return found

    async def wait_async(self, message_id: str, limit: Seconds | None = None) -> MessageState:
        """Wait until no receipt is owed for a message. A relay must be running, in any process.

        Args:
            message_id: What `add` has returned. Commit its transaction first.
            limit: How long to wait. None: forever.

        Returns:
            Its state: `done`, `rejected`, `failed` or `unknown`.

        Raises:
            WaitTimeout: `limit` has passed.
            UsageError: The Outbox has no receipts, or this is no message id.
            StoreError: The Outbox can't be read.

        Cancellation:
            Ends only the wait.
        """
        pauses, read = _pauses(arguments.optional_seconds("limit", limit)), self._read_async
        while (found := await read(self._state(message_id))).status in _PENDING:  # noqa: ASYNC110
            await asyncio.sleep(_next_pause(pauses, found))
        return found

    def cancel(self, *message_ids: str) -> int:
        """Give messages up, waiting or failed. They are then in `failed`, and can't be retried.

        This recalls nothing: an attempt that was made or has begun may still be delivered. The
        relay sends a delayed message at once, and the broker delivers it when it is due. For a
        message that was sent, this logs a warning, and its `FailedMessages.detail` says so. A
        cancelled message's `key` goes on.

        Args:
            *message_ids: What `add` has returned.

        Returns:
            How many of them were still in the Outbox.

        Raises:
            UsageError: One of them is no message id.
            StoreError: The Outbox can't be written.
        """
        count, sent = self._write(outcomes.cancel(message_ids, int(self._clock() * 1000)))
        if sent:
            _log.warning("cancelled messages were sent, and may still arrive", messages=sent)
        return count

    def _state(self, message_id: str) -> Operation[MessageState]:
        if self._receipts is None:
            raise UsageError(
                "only an Outbox with receipts follows single messages: make it with receipts=True"
            )
        return outcomes.state(message_id)


def _number(statement: str, *values: str) -> Operation[int]:
    rows = yield Sql(statement, *values)
    return int(rows[0][0]) if rows else 0


def _pauses(limit: float | None) -> Iterator[float]:
    """Growing pauses, until `limit` seconds after the first."""
    pause, begun = 0.01, clock.source.monotonic()
    while limit is None or (left := begun + limit - clock.source.monotonic()) > 0:
        yield pause if limit is None else min(pause, left)
        pause = min(pause * 1.5, STATE_POLL)


def _next_pause(pauses: Iterator[float], found: MessageState) -> float:
    if (pause := next(pauses, None)) is None:
        sent = (
            f"it was sent {found.attempts} times. {IF_SENT}"
            if found.attempts
            else f"{found.detail or 'no relay has sent it'}. {IF_WAITING}"
        )
        raise WaitTimeout(
            f"message {found.message_id} has no receipt of {', '.join(found.owing)} yet: {sent}"
        )
    return pause

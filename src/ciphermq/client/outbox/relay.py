"""The relay: sends the messages of an Outbox in order, until the broker has confirmed them.

::

    waiting rows ─ seal ─► one commit: sealed rows in, waiting rows out ─► send ─► confirmed ─► out

Several batches share a commit. Confirmed batches are deleted with the next one: after a crash
before that they are sent again, and the broker deduplicates them.

Of several relays one is active. Each of its commits fails if another has taken over, and it sends
only what is committed. So a relay that has frozen can at worst repeat the bytes that its successor
sends, too. A relay that loses its place, or the outcome of a commit, forgets all and begins again
from the tables.

The database work has its own thread and its own connection, since it waits for locks and disks: an
application that holds a transaction open in the event loop must be able to end it.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, ParamSpec, Self, TypeVar

from ciphermq._common import threads
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.base import OutboxBase
from ciphermq.client.outbox.relay_operations import (
    BatchToStore,
    FailedBatch,
    FailedRows,
    OutboxTables,
    RouteStream,
    SealedRow,
)
from ciphermq.client.outbox.relay_receipts import ReceiptTracker, RelayClient
from ciphermq.client.outbox.relay_sealing import seal_rows, takes_numbers
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.row_reader import WaitingMessages
from ciphermq.client.sending.publisher import OrderedPublisher, PublishStream
from ciphermq.client.sending.sealing import Sealer
from ciphermq.client.sending.window import InFlightBatch
from ciphermq.errors import (
    AfterRefusal,
    BadRequest,
    BatchError,
    CipherMQError,
    ConflictingDuplicate,
    ConnectionLost,
    Refused,
    ResourceLimit,
    RowForged,
    StoreError,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol.v1_format import is_v1

OUTBOX_POLL: Final = 0.05  # limit
"""How often an idle relay looks into its Outbox, which any process can write to."""

OUTBOX_HOLD: Final = 10.0  # limit
"""How long a relay that retries forever waits before it tries a refused receiver, key or exchange
again.

A person has to correct the cause.
"""

OUTBOX_WIPE: Final = 1.0  # limit
"""How long a relay is idle before it removes sent messages from the Outbox's log."""

OUTBOX_STANDBY: Final = 1.0  # limit
"""How often a relay tries to become the active one, or to reach PostgreSQL again."""

OUTBOX_UPKEEP: Final = 3600.0  # limit
"""How often a relay looks for rows under a former key, and for batches to seal again."""


P = ParamSpec("P")
T = TypeVar("T")

_log = get_logger("client")

_UNSEALABLE: Final = (BatchError, RowForged)
"""Errors of rows that can never be sealed. No refusal is among them: until then the broker was only
asked for keys and the receipts' queue, and its answer must not cost a message."""

_HOPELESS: Final = (BadRequest, ConflictingDuplicate, ResourceLimit, *_UNSEALABLE)
"""Errors that no retry can fix: the batch is too old, expired, or has the id of another."""

_BATCHES_PER_COMMIT: Final = 8
"""Every commit costs one disk sync, whatever its size."""


class _PausedRoute(NamedTuple):
    """A route that sends nothing for a while, because one of its batches could not be sent."""

    until: float
    """By the loop's clock."""
    error: CipherMQError


class Relay:
    """Seals the messages of an Outbox, and sends them in order until they are confirmed.

    `Client.relay` makes a relay, which works in the background while its block runs. At the end of
    the block it waits up to the client's `close_timeout` for the batches in flight, and the rest
    stays in the Outbox. An error that has ended the relay is raised there.

    Attributes:
        confirmed: The number of messages that the broker has confirmed since the relay began. One
            that is sent again counts again.

    Raises:
        StoreError: On entering the block, if the Outbox can't be used, or is in SQLite and has a
            relay already.
        UsageError: On entering the block, if the Outbox has unconfirmed batches that another client
            has sealed.
    """

    def __init__(
        self,
        publisher: OrderedPublisher,
        sealer: Sealer,
        client: RelayClient,
        outbox: OutboxBase,
        *,
        standby: bool,
        patient: bool,
        window: int,
        close_timeout: Seconds,
        progress: Callable[[int], object] | None,
    ) -> None:
        self.confirmed = 0
        """How many messages the broker has confirmed since this relay began."""
        self._publisher = publisher
        self._sealer = sealer
        self._uses = client
        self._database, policy, encrypted = outbox.for_relay(standby=standby)
        self._asks_for_receipts = policy is not None
        self._policy = policy or Receipts()
        """Another process may add rows that ask for receipts, whatever this Outbox object says."""
        self._rows = OutboxTables(
            self._database, client.context.identity, self._policy, encrypted=encrypted
        )
        self._tracker: ReceiptTracker | None = None
        """None while this relay is not the active one."""
        self._ignored = 0
        self._upkeep: tuple[float, object] = 0.0, None
        """When the next one is due, and the identity's keys at the last."""
        self._retries_forever = patient
        self._window = window
        self._close_timeout = to_seconds(close_timeout)
        self._progress = progress
        self._loop = asyncio.get_running_loop()
        self._thread = threads.Threads(1, "ciphermq outbox")
        self._streams: dict[int, PublishStream] = {}
        self._unsent: defaultdict[int, list[SealedRow]] = defaultdict(list)
        """Sealed batches that are not in flight, by route."""
        self._in_flight: dict[SealedRow, InFlightBatch] = {}
        self._paused: dict[int, _PausedRoute] = {}
        """Routes that failed, until one of their batches is sent again."""
        self._confirmed: list[SealedRow] = []
        self._failed: list[FailedBatch] = []
        self._wipe_at: float | None = None
        """When to wipe sent messages from the database's log, by the loop's clock."""
        self._changed = asyncio.Event()
        self._round = 0
        self._waiters: list[tuple[int, asyncio.Future[CipherMQError | None]]] = []
        """Calls of `drained`: each waits for a round, from that number on, that ends with empty
        tables, and gets the error of a skipped row."""
        self._task: asyncio.Task[None] | None = None
        self._error: CipherMQError | None = None
        """The error that ends the relay."""
        self._closing = False

    # --- for its users ------------------------------------------------------------------------

    @property
    def active(self) -> bool:
        """Whether this is the relay that sends. Otherwise it waits for the active one to end."""
        return self._tracker is not None

    @property
    def ignored_receipts(self) -> int:
        """The number of receipts that were forged, or not their signer's to give."""
        return self._ignored + (self._tracker.ignored if self._tracker else 0)

    @property
    def refusal(self) -> Refused | None:
        """The broker's temporary refusal that holds messages back, such as `QueueFull`.

        It is None if there is no such refusal, or no connection.
        """
        refusals = map(self._publisher.refusal, self._streams.values())
        return next((refusal for refusal in refusals if refusal is not None), None)

    async def drained(self, limit: Seconds | None = None) -> None:
        """Wait until every stored message is confirmed, or is in `Outbox.failed`.

        With receipts, it waits for these instead of confirmations.

        Args:
            limit: How long to wait. None: forever.

        Raises:
            WaitTimeout: `limit` has passed.
            Refused: `limit` has passed because of this refusal, or a relay that is not `patient`
                was refused.
            IdentityError: Only messages are left that another identity has added.
            CipherMQError: Another error stopped a message of a relay that is not `patient`.
            UsageError: The relay's block has not been entered.

        Cancellation:
            Ends only the wait. The relay goes on.
        """
        if self._task is None:
            raise UsageError("the relay has not started: use it as `async with`")
        limit = to_seconds(limit)
        empty: asyncio.Future[CipherMQError | None] = self._loop.create_future()
        # The next round, because the current one may have looked before the last message was added.
        self._waiters.append((self._round + 1, empty))
        await asyncio.wait((empty, self._task), timeout=limit, return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()
        elif not empty.done():
            empty.cancel()
            reason = (
                f"not all of the outbox {self._database.place} was confirmed within {limit:g} s"
            )
            if self._paused:
                raise WaitTimeout(f"{reason}: {next(iter(self._paused.values())).error}")
            if self._tracker is None:
                raise WaitTimeout(f"{reason}: another relay is active, or the database is down")
            if self._tracker.started and not self._in_flight and self._is_connected:
                raise WaitTimeout(f"{reason}: receipts are missing")
            refused = filter(self._publisher.refusal, self._streams.values())
            raise self._publisher.timeout_error(reason, next(refused, None))
        elif (skipped := empty.result()) is not None:
            raise skipped

    async def __aenter__(self) -> Self:
        try:
            await self._in_thread(self._database.open)
            await self._begin()
        except BaseException:
            await self._close_store()
            raise
        self._task = self._loop.create_task(self._run(), name="ciphermq relay")
        self._task.add_done_callback(self._ended)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """Seal no more messages, wait a while for confirmations, and save them. The rest stays in
        the Outbox, and so does what the broker refuses for now."""
        failure = None
        self._closing = True
        self._changed.set()
        if self._task is not None:
            await asyncio.wait((self._task,), timeout=self._close_timeout)
            self._task.cancel()
            (failure,) = await asyncio.gather(self._task, return_exceptions=True)
        self._abandon(list(self._in_flight.values()))
        try:
            if self._tracker is not None and self._database.active:
                await self._save_results()
                await self._tracker.save()
                await self._in_thread(self._database.wipe_log)
        except StoreError:
            if not self._database.deposed:
                raise
        finally:
            await self._close_store()
        if error is None and isinstance(failure, Exception):
            raise failure

    async def _close_store(self) -> None:
        try:
            await self._end()
        finally:
            await self._in_thread(self._rows.close)
            self._thread.shutdown(wait=False)

    @property
    def _is_connected(self) -> bool:
        return self._uses.context.connection.current is not None

    async def _in_thread(self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._loop.run_in_executor(self._thread, lambda: call(*args, **kwargs))

    # --- being the active relay -----------------------------------------------------------------

    async def _begin(self) -> None:
        """Become the active relay, unless another is, and go on where the last one has stopped."""
        if (state := await self._in_thread(self._rows.begin)) is None:
            return
        for row in state.sealed:
            self._unsent[row.route].append(row)
        self._upkeep = 0.0, None
        self._tracker = ReceiptTracker(
            self._uses, self._rows, self._in_thread, self._policy, state, self._changed.set
        )
        if self._asks_for_receipts or state.awaits_receipts:
            self._tracker.start()

    async def _end(self) -> None:
        """Forget all that was read from the tables."""
        tracker, self._tracker = self._tracker, None
        in_flight, self._in_flight = self._in_flight, {}
        self._abandon(list(in_flight.values()))
        for each in (self._unsent, self._paused, self._confirmed, self._failed):
            each.clear()
        if tracker is not None:
            self._ignored += tracker.ignored
            await tracker.close()

    # --- the work -----------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            self._round += 1
            if self._error is not None:
                await self._save_results()
                raise self._error
            try:
                if self._tracker is None and not self._closing:
                    await self._begin()
                if self._tracker is not None and await self._work(self._tracker):
                    continue
                if not self._closing:
                    await self._check_drained()
            except StoreError as error:
                await self._recover(error)
                continue
            if self._closing:
                self._abandon(self._refused())
                if not self._in_flight:
                    return
            await self._pause(OUTBOX_POLL if self.active else OUTBOX_STANDBY)

    async def _recover(self, error: StoreError) -> None:
        """Go on after a failure of the database, or raise it."""
        if not self._database.active:
            await self._end()
        if self._database.deposed:
            _log.warning("this relay stops sending for now", reason=str(error))
        elif not self._retries_forever or self._closing:
            raise error
        else:
            _log.error("the outbox can't be used for now", reason=str(error))
            await self._pause(OUTBOX_STANDBY if error.temporary else OUTBOX_HOLD)

    async def _work(self, tracker: ReceiptTracker) -> bool:
        """Do what can be done now. Returns whether there was anything to send or to save."""
        await tracker.save()
        if not self._closing:
            if await self._keep_up():
                return True
            if await tracker.notice_loss():
                self._paused.clear()
            for route, count, error in await tracker.review(self._is_held):
                self._fail(route, error, pause=False, messages=count)
        worked = await self._send_sealed()
        if not self._closing:
            worked = await self._seal_waiting(tracker) or worked
        return worked or await self._save_results()

    async def _keep_up(self) -> bool:
        """Make sure that no waiting message depends on a key that may be deleted: the sender's or
        the receiver's. Returns whether the relay must begin again for that."""
        identity = self._uses.context.identity
        due, keys = self._upkeep[0], (identity.signer, identity.current_key)
        if self._loop.time() < due and keys == self._upkeep[1]:
            return False
        reader = self._rows.reader
        reader.skipped = {}  # they are logged again, unless they were cancelled
        try:
            for key_id in await self._in_thread(reader.outdated_keys):
                seq: int | None = 0
                while seq is not None:
                    seq = await self._in_thread(reader.rewrite, key_id, seq)
        except StoreError:
            raise
        except CipherMQError as error:
            _log.warning("the outbox's rows stay under a former key", reason=str(error))
        self._upkeep = self._loop.time() + OUTBOX_UPKEEP, keys
        unsent = (row for rows in self._unsent.values() for row in rows)
        if not any(row.is_stale for row in (*self._in_flight, *unsent)):
            return False
        await self._save_results()
        await self._end()
        return True

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Log the reason: a relay that runs forever may have no caller that waits for it."""
        if (
            self._retries_forever
            and not task.cancelled()
            and (error := task.exception()) is not None
        ):
            place = self._database.place
            _log.error("the relay has ended: nothing is sent", outbox=place, exc_info=error)

    async def _check_drained(self) -> None:
        """A round had nothing to do: check whether the Outbox is empty.

        The window may also have been full, or a key missing. Only the tables show what is
        unconfirmed.
        """
        await self._wipe_log_when_due()
        if self._waiters and not self._in_flight and await self._in_thread(self._rows.empty):
            self._wake_waiters(await self._in_thread(self._rows.reader.first_skipped))

    def _wake_waiters(self, skipped: CipherMQError | None) -> None:
        if self._error is not None:
            return  # a batch failed in this round, which `drained` raises
        for number, waiter in self._waiters:
            if number <= self._round and not waiter.done():
                waiter.set_result(skipped)
        self._waiters = [each for each in self._waiters if not each[1].done()]

    async def _pause(self, seconds: float) -> None:
        """Wait until a batch is done, at most `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        except TimeoutError:
            pass

    async def _save_results(self) -> bool:
        """Commit what the broker has confirmed or refused. Returns whether there was any."""
        if not (self._confirmed or self._failed):
            return False
        await self._commit()
        return True

    async def _commit(
        self, sealed: Sequence[BatchToStore] = (), lost: Sequence[FailedRows] = ()
    ) -> list[SealedRow]:
        """Commit these batches, with what the broker has confirmed or refused.

        Returns the new rows.
        """
        confirmed, failed = self._confirmed.copy(), self._failed.copy()
        rows = await self._in_thread(
            self._rows.move, sealed=sealed, confirmed=confirmed, failed=failed, lost=lost
        )
        del self._confirmed[: len(confirmed)], self._failed[: len(failed)]
        self._wipe_at = self._loop.time() + OUTBOX_WIPE
        return rows

    async def _wipe_log_when_due(self) -> None:
        """Wipe the log once nothing has been written for a while: it takes two syncs."""
        if self._wipe_at is not None and self._wipe_at <= self._loop.time():
            wiped = await self._in_thread(self._database.wipe_log)
            self._wipe_at = None if wiped else self._loop.time() + OUTBOX_WIPE

    async def _send_sealed(self) -> bool:
        """Send the sealed batches that the window has capacity for. Returns whether there were
        any."""
        sent = False
        for route, rows in list(self._unsent.items()):
            while rows and self._capacity(route) > 0 and not self._closing:
                first = rows[0]
                data = await self._in_thread(self._rows.load, first.seq)
                # An earlier batch may have been refused meanwhile, and goes first.
                if rows[0] is not first or self._is_paused(route):
                    continue
                if is_v1(data):  # the broker would take it in this client's name, unsigned
                    error = RowForged("a sealed batch was replaced in the database")
                    self._failed.append(FailedBatch(rows.pop(0), error))
                    self._fail(route, error, pause=False)
                else:
                    self._send(rows.pop(0), data)
                    sent = True
            if not rows:
                del self._unsent[route]
        return sent

    async def _seal_waiting(self, tracker: ReceiptTracker) -> bool:
        """Seal the next messages, commit and send them. Returns whether there were any."""
        busy = (*(row.route for row in self._in_flight), *self._paused)
        capacity = {route: self._capacity(route) for route in busy}
        # A batch that must be sent again goes before later ones.
        capacity |= {route: 0 for route, rows in self._unsent.items() if rows}
        waiting = await self._in_thread(
            self._rows.waiting, capacity, self._window, _BATCHES_PER_COMMIT
        )
        sealed: list[BatchToStore] = []
        lost: list[FailedRows] = []
        streams: dict[int, tuple[RouteStream, bool]] = {}
        stopped: set[int] = set()
        for each in waiting:
            if self._is_paused(each.route) or each.route in stopped:
                continue
            try:
                if (batch := await self._seal(each, streams, tracker)) is not None:
                    sealed.append(batch)
                if batch is None or len(batch.waiting.rows) < len(each.rows):
                    stopped.add(each.route)
            except _UNSEALABLE as error:
                lost.append(FailedRows([row.seq for row in each.rows], error))
                self._fail(each.route, error, pause=False)
            except CipherMQError as error:
                if isinstance(error, StoreError) and not self._database.active:
                    raise
                self._fail(each.route, error)
        if not sealed and not lost:
            return False
        rows = await self._commit(sealed, lost)
        for row, sealing in zip(rows, sealed, strict=True):
            if self._is_paused(row.route) or self._unsent.get(row.route):
                self._unsent[row.route].append(row)  # an earlier one was refused meanwhile
            else:
                self._send(row, sealing.data)
        return True

    async def _seal(
        self,
        waiting: WaitingMessages,
        streams: dict[int, tuple[RouteStream, bool]],
        tracker: ReceiptTracker,
    ) -> BatchToStore | None:
        """Seal a batch; None if it must wait. `streams` has the routes' streams as the batches of
        this commit leave them, and whether some of their numbers await a confirm."""
        if waiting.error is not None:
            raise waiting.error
        if waiting.rows[0].receipts:
            await tracker.prepare()
        number, stream = waiting.route, None
        numbered = takes_numbers(self._sealer, waiting)
        if numbered or waiting.encrypted:
            if number not in streams:
                streams[number] = await self._in_thread(self._rows.stream, number)
            stream, unconfirmed = streams[number]
            # Only a batch that names the earlier ones as confirmed lets a receiver notice their
            # loss, and no later one may come for long.
            if numbered and unconfirmed and waiting.is_last:
                return None
        route = self._rows.routes[number]
        batch = await seal_rows(self._sealer, waiting, route, stream, tracker.token)
        if batch.stream is not None:
            streams[number] = batch.stream, numbered or streams[number][1]
        return batch

    # --- sent -----------------------------------------------------------------------------------

    def _capacity(self, route: int) -> int:
        """How many batches of a route may be sent now."""
        if self._is_paused(route):
            return 0
        return self._window - self._stream(route).unconfirmed

    def _stream(self, route: int) -> PublishStream:
        stream = self._streams.get(route)
        if stream is None:
            stream = self._streams[route] = PublishStream(self._window)
        return stream

    def _send(self, row: SealedRow, data: bytes) -> None:
        self._paused.pop(row.route, None)
        self._in_flight[row] = self._publisher.send(
            self._stream(row.route),
            data,
            lambda error: self._done(row, error),
            due_ms=row.due_ms,
        )

    def _done(self, row: SealedRow, error: BaseException | None) -> None:
        """A batch is confirmed, refused or abandoned."""
        if self._in_flight.pop(row, None) is None:
            return  # this relay has stopped being the active one
        self._changed.set()
        if error is None:
            self._confirmed.append(row)
            self.confirmed += row.count
            if self._progress is not None:
                self._progress(self.confirmed)
        elif isinstance(error, _HOPELESS):
            self._failed.append(FailedBatch(row, error))
            self._fail(row.route, error, pause=False)
        elif isinstance(error, ConnectionLost):
            if not self._closing:  # its client was closed, and the relay needs one
                self._error = self._error or error
        elif isinstance(error, CipherMQError):
            # It is sent again later, before the unsent ones of its route.
            insort(self._unsent[row.route], row)
            if not isinstance(error, AfterRefusal):
                self._fail(row.route, error)
                self._take_back_after(row)

    def _take_back_after(self, row: SealedRow) -> None:
        """A batch was refused, and waits: the later ones of its route must not overtake it."""
        stream = self._stream(row.route)
        for later, batch in list(self._in_flight.items()):
            if later.seq > row.seq and batch.stream is stream:
                self._publisher.abandon(batch, AfterRefusal("an earlier batch was refused"))

    def _refused(self) -> list[InFlightBatch]:
        """Batches that the broker refuses for now, and that are not in flight again."""
        refused = set(filter(self._publisher.refusal, self._streams.values()))
        return [
            batch
            for batch in self._in_flight.values()
            if not batch.sent and batch.stream in refused
        ]

    def _abandon(self, batches: list[InFlightBatch]) -> None:
        for batch in batches:
            self._publisher.abandon(batch, ConnectionLost("the relay was closed"))

    # --- failing --------------------------------------------------------------------------------

    def _is_paused(self, route: int) -> bool:
        paused = self._paused.get(route)
        return paused is not None and paused.until > self._loop.time()

    def _is_held(self, route: int) -> bool:
        """Whether a route's batches don't reach their queue now."""
        return bool(self._unsent.get(route) or self._publisher.refusal(self._stream(route)))

    def _fail(self, route: int, error: CipherMQError, *, pause: bool = True, **more: int) -> None:
        """A batch of a route can't be sent: end with `error`, or continue if the relay retries
        forever."""
        if not self._retries_forever:
            self._error = self._error or error
        if pause:
            self._paused[route] = _PausedRoute(self._loop.time() + OUTBOX_HOLD, error)
        else:
            self._paused.pop(route, None)
        known = self._rows.routes.get(route)
        _log.warning(
            "the outbox holds messages and retries them"
            if pause
            else "the outbox moved messages to `failed`",
            receivers=list(known.to) if known else [],
            code=error.code,
            reason=str(error),
            **more,
        )

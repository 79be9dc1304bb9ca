"""A connection that is reopened whenever it ends.

There is at most one current `BrokerConnection`. When it ends, the client reconnects with growing
delays, for as long as it takes.

The broker asks for a replacement when a connection's TLS keys have encrypted too much data. Then
the new connection is opened first, and the listeners use it at once. The old connection is closed
when all outstanding answers have arrived on it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq._common.background import restarting
from ciphermq._common.clock import RemoteClock
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.affinity import Affinity
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import (
    CipherMQError,
    ConnectFailed,
    ConnectionLost,
    HostUnknown,
    ProtocolNotOffered,
    Refused,
    TlsFailed,
    Unavailable,
    UsageError,
    WaitTimeout,
)

RETIRE_POLL: Final = 0.05  # limit
"""How often a client checks whether a replaced connection has all its answers."""

_CLOCK_READING_INTERVAL: Final = 2.0
"""The fewest seconds between two reconnections that only serve to read the broker's clock."""

_log = get_logger("client")
_user_log = get_logger("client.connection")
"""The logger for messages that a user should see while waiting for the broker."""

_UNREACHABLE: Final = (ConnectFailed, ConnectionLost, Unavailable, WaitTimeout)
"""The errors that mean that the broker is unavailable for now. `WaitTimeout` is among them because
it occurs only after a successful TLS handshake, so its cause can't be a wrong port.
"""


def is_unreachable(error: BaseException) -> bool:
    """Return whether a connection failed only because the broker can't be reached now.

    An unknown host name and a refusal by TLS or the broker don't count: waiting won't fix them.
    """
    if isinstance(error, TlsFailed):
        return error.unfinished
    return isinstance(error, _UNREACHABLE) and not isinstance(error, HostUnknown)


def is_outage(error: BaseException) -> bool:
    """Return whether a connection attempt failed for a temporary reason, and was not refused.

    Unlike `is_unreachable`, this includes a peer that stays silent during the TLS handshake, which
    `connect` treats as a wrong port. It also includes the wait for an expired CRL's successor.
    """
    return error.temporary if isinstance(error, TlsFailed) else is_unreachable(error)


class ConnectionListener(Protocol):
    """A user of the connection, which is notified when the connection changes."""

    def attach(self, connection: BrokerConnection) -> None:
        """Use `connection` from now on. Work begun on the previous one may still finish there."""

    def detach(self, connection: BrokerConnection) -> None:
        """Called when `connection` has ended."""

    def ending(self, connection: BrokerConnection) -> None:
        """Called when the broker is closing `connection`. This is the last chance to ack on it."""

    def settled(self, connection: BrokerConnection) -> bool:
        """Return whether this listener awaits no answer on this connection."""


class ReconnectingConnection:
    """One client's connection, reopened whenever it ends, like aio-pika's `RobustConnection`.

    It implements `broker_connection.ConnectionOwner`.
    """

    def __init__(
        self, url: str, opener: Callable[[], Awaitable[BrokerConnection]], close_timeout: float
    ) -> None:
        """Prepare to connect to `url`, without opening a connection yet.

        `opener` is the function that opens each connection. It must make this object the new
        connection's owner, so that this object is told when the connection ends.
        """
        self.url = url
        self.connections_made = 0
        """How many connections were opened so far."""
        self.affinity = Affinity()
        self.broker_clock: RemoteClock | None = None
        """An estimate of the broker's current time, or None while there is no connection."""
        self._listeners: list[ConnectionListener] = []
        self._opener = opener
        self._close_timeout = close_timeout
        self._loop = asyncio.get_running_loop()
        self._backoff = Backoff()
        self._outage = OutageLog(_user_log, "connected to the broker again")
        self._current: BrokerConnection | None = None
        self._retiring: dict[BrokerConnection, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._waiting: dict[asyncio.Future[BrokerConnection], None] = {}
        self._reconnect_task: asyncio.Task[None] | None = None
        self._loop_end = self._wait_for_loop_end()
        self._closed = False
        self._down_since = self._loop.time()
        self._last_error: Exception | None = None
        self._clock_asked_at = -math.inf
        self._attempt_deadline = -math.inf
        self._attempt_ended = asyncio.Event()
        """Cleared while the attempt that `try_to_replace` has asked for is outstanding."""
        self._attempt_ended.set()

    # --- for its users ----------------------------------------------------------------------------

    @property
    def current(self) -> BrokerConnection | None:
        """The connection to use now; None while there is none."""
        connection = self._current
        return connection if connection is not None and connection.alive else None

    @property
    def refusal(self) -> Exception | None:
        """The error with which TLS or the broker refused the last attempt to connect, or None."""
        error = self._last_error
        if self.current is None and isinstance(error, TlsFailed | ProtocolNotOffered | Refused):
            return None if is_outage(error) else error
        return None

    @property
    def recent_outage(self) -> Unavailable | None:
        """The `Unavailable` error with which a server recently closed the connection, or None.

        A server that can't reach its queues still accepts the next connection, and reports the
        problem only when it closes that connection too. If a send times out before then, this
        earlier error is the only explanation that we can give.
        """
        error = self._last_error
        is_recent = self._loop.time() - self._down_since < 2 * limits.RECONNECT_BACKOFF_MAX
        return error if is_recent and isinstance(error, Unavailable) else None

    @property
    def closed(self) -> bool:
        """Whether no further connection will be made."""
        return self._closed

    def check_open(self) -> None:
        """Raise `UsageError` if the client is closed, or is used in another process or loop."""
        self.affinity.check()
        if self._closed:
            raise UsageError("this client is closed")

    async def wait_connected(self, limit: float, since: float | None = None) -> BrokerConnection:
        """Return the current connection; waits for one if needed.

        Raises `WaitTimeout` after `limit` seconds. They count from the loop's time `since` if it is
        given, so that the error of a caller that has waited before names the user's own timeout.
        """
        self.check_open()
        if (connection := self.current) is not None:
            return connection
        waiting: asyncio.Future[BrokerConnection] = self._loop.create_future()
        self._waiting[waiting] = None
        try:
            async with asyncio.timeout_at(limit + (self._loop.time() if since is None else since)):
                return await waiting
        except TimeoutError:
            if (connection := self.current) is not None:
                # The connection was made at the same moment as the timeout.
                return connection
            raise WaitTimeout(f"waited {limit:.3g} s for a connection: {self.describe()}") from None
        finally:
            self._waiting.pop(waiting, None)

    async def compare_clocks(self, limit: float) -> bool:
        """Read the broker's clock again if a step of ours has made them seem to disagree.

        Return whether `broker_clock` has a new reading. The broker tells its time in a connection's
        HELLO, so this replaces the connection, once for each step. All callers share one attempt,
        and wait only until that attempt fails or has taken `limit` seconds.
        """
        connection = self.current
        if connection is None or not connection.needs_clock_reading():
            return False
        while self.current is connection:
            elapsed = self._loop.time() - self._clock_asked_at
            if connection.replacing:
                if self._last_error is not None or elapsed > limit:
                    return False
            elif elapsed >= _CLOCK_READING_INTERVAL:
                self._clock_asked_at = self._loop.time()
                self._last_error = None
                connection.replacing = True
                self.replace(connection)
            await asyncio.sleep(RETIRE_POLL)
        return self.current is not None

    async def try_to_replace(self, limit: float) -> None:
        """Make one attempt to replace the current connection, and wait for the attempt's end.

        If no new connection is open after `limit` seconds, the current connection stays in use.
        """
        self._attempt_deadline = self._loop.time() + limit
        self._attempt_ended.clear()
        self._changed.set()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._attempt_deadline):
                await self._attempt_ended.wait()

    def describe(self) -> str:
        """Return the state of the connection, for error messages."""
        if self.current is not None:
            return f"the connection to {self.url} is up"
        down = self._loop.time() - self._down_since
        why = f" ({self._last_error})" if self._last_error is not None else ""
        return f"there has been no connection to {self.url} for {down:.0f} s{why}"

    def add_listener(self, listener: ConnectionListener) -> None:
        """Give `listener` the connection, now and whenever it changes."""
        self._listeners.append(listener)
        if (connection := self.current) is not None:
            listener.attach(connection)

    def remove_listener(self, listener: ConnectionListener) -> None:
        """Stop notifying `listener`."""
        if listener in self._listeners:
            self._listeners.remove(listener)

    async def start(self, wait: float) -> None:
        """Make the first connection, or raise the reason why it failed.

        An unreachable broker is retried for up to `wait` seconds. Then the last error is raised.
        """
        deadline = self._loop.time() + wait
        while True:
            try:
                self._adopt(await self._opener())
                break
            except CipherMQError as error:
                delay = self._backoff.next()
                if not is_unreachable(error) or self._loop.time() + delay > deadline:
                    raise
                _log.info("can't reach the broker yet: retrying", url=self.url, error=str(error))
                await asyncio.sleep(delay)
        await anext(self._loop_end)
        self._start_reconnect_task()

    async def close(self) -> None:
        """Stop reconnecting, and close all connections gracefully."""
        self._closed = True
        tasks = [
            task for task in (self._reconnect_task, *self._retiring.values()) if task is not None
        ]
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._loop_end.aclose()
        finally:
            # Close the connections even if this call is cancelled. Otherwise the broker would not
            # requeue their unacked messages.
            connections = [each for each in (self._current, *self._retiring) if each is not None]
            self._fail_waiting(ConnectionLost("the client was closed while the call waited"))
            for connection in connections:
                connection.close("done")
        for connection in connections:
            await connection.wait_closed()

    # --- reconnecting ---------------------------------------------------------------------------

    def _start_reconnect_task(self) -> None:
        if self._closed:
            return
        self._reconnect_task = self._loop.create_task(
            restarting(self._keep_connected), name="ciphermq connection"
        )
        self._reconnect_task.add_done_callback(self._reconnect_task_ended)

    async def _keep_connected(self) -> None:
        while True:
            connection = self.current
            if connection is None or connection.replacing:
                await self._reconnect(self._open_with_retries)
            elif not self._attempt_ended.is_set():
                await self._reconnect(self._open_before_deadline)
            else:
                await self._changed.wait()
                self._changed.clear()

    async def _reconnect(self, opener: Callable[[], Awaitable[BrokerConnection | None]]) -> None:
        """Open the next connection. An unexpected error also fails all callers that wait for it."""
        connection = None
        try:
            connection = await opener()
            if connection is not None:
                self._adopt(connection)
        except Exception as error:
            if connection is not None:
                # Some listeners may not have been attached, so the connection can't be used.
                connection.close("an internal error")
            self._fail_waiting(error)
            raise
        finally:
            self._attempt_ended.set()

    def _reconnect_task_ended(self, _: asyncio.Task[None]) -> None:
        """Restart the reconnect task if it ended without `close`.

        That happens when the program cancels all of its tasks.
        """
        if not self._closed:
            # Some programs cancel tasks in a loop until none is left. Restart after a delay, so
            # that such a loop can end.
            self._loop.call_later(limits.RECONNECT_BACKOFF_INITIAL, self._start_reconnect_task)

    async def _wait_for_loop_end(self) -> AsyncGenerator[None]:
        """Stop the reconnect task when the event loop ends, if nobody has closed the client.

        This is a generator because `asyncio.run` closes all asynchronous generators after it has
        cancelled all tasks.
        """
        try:
            yield
        finally:
            self._closed = True
            if self._reconnect_task is not None and not self._reconnect_task.done():
                self._reconnect_task.cancel()
                await asyncio.wait((self._reconnect_task,))

    async def _open_before_deadline(self) -> BrokerConnection | None:
        try:
            async with asyncio.timeout_at(self._attempt_deadline):
                return await self._opener()
        except (CipherMQError, OSError) as error:
            _log.debug("the client keeps its connection", reason=str(error) or "timeout")
            return None

    async def _open_with_retries(self) -> BrokerConnection:
        while True:
            await asyncio.sleep(self._backoff.next() if self._backoff.attempts else 0.0)
            try:
                connection = await self._opener()
            except (CipherMQError, OSError) as error:
                self._last_error = error
                if not self._backoff.attempts:
                    self._backoff.next()
                event = "waiting for the broker" if is_outage(error) else "no connection, retrying"
                self._outage.warning(event, url=self.url, reason=str(error))
            else:
                self._outage.end(url=self.url)
                return connection

    def _adopt(self, connection: BrokerConnection) -> None:
        old, self._current = self._current, connection
        self.broker_clock = connection.clock
        self.connections_made += 1
        if old is not None:
            self._delay_next(old)
            self._retiring[old] = self._loop.create_task(self._retire(old))
        for listener in list(self._listeners):
            listener.attach(connection)
        for waiting in self._waiting:
            if not waiting.done():
                waiting.set_result(connection)

    def _delay_next(self, connection: BrokerConnection) -> None:
        """Set the delay before the next connection, so that reconnecting is never a tight loop.

        The back-off starts anew if the broker answered or delivered anything on `connection`, or if
        `connection` lasted long. Otherwise the delay grows.
        """
        lasted = self._loop.time() - connection.opened_at
        if connection.useful or lasted > limits.RECONNECT_BACKOFF_MAX:
            self._backoff.reset()
        if lasted <= limits.RECONNECT_BACKOFF_MAX:
            self._backoff.next()

    async def _retire(self, connection: BrokerConnection) -> None:
        """Close a replaced connection once nobody awaits an answer on it."""
        deadline = self._loop.time() + self._close_timeout
        while connection.alive and self._loop.time() < deadline:
            if connection.answered and all(each.settled(connection) for each in self._listeners):
                break
            await asyncio.sleep(RETIRE_POLL)
        connection.close("replaced")

    # --- called by the connections --------------------------------------------------------------

    def replace(self, connection: BrokerConnection) -> None:
        """Start opening a replacement for `connection`, as the broker has asked."""
        if connection is self._current:
            self.broker_clock = connection.clock
            self._changed.set()

    def ending(self, connection: BrokerConnection) -> None:
        """Tell the listeners that the broker is closing `connection`."""
        for listener in list(self._listeners):
            listener.ending(connection)

    def ended(self, connection: BrokerConnection, error: CipherMQError) -> None:
        """Handle the end of `connection`: tell the listeners, and reconnect if it was current."""
        self._retiring.pop(connection, None)
        if connection is self._current:
            self._current = self.broker_clock = None
            self._down_since = self._loop.time()
            self._last_error = error
            self._delay_next(connection)
            self._changed.set()
            if not self._closed:
                _log.info(
                    "the connection to the broker ended",
                    url=self.url,
                    server=connection.peer,
                    error=str(error),
                )
        for listener in list(self._listeners):
            listener.detach(connection)

    def _fail_waiting(self, error: BaseException) -> None:
        for waiting in self._waiting:
            if not waiting.done():
                waiting.set_exception(error)

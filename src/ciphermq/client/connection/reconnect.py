"""A connection that is reopened whenever it ends.

There is one current `BrokerConnection` at most. When it ends, the next one is opened, after growing
delays, for as long as it takes. When the broker asks for a replacement (its TLS keys have encrypted
enough), the next one is opened first. The listeners use it at once, and still await answers on the
old one, which is closed when all have come.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq._common.background import restarting
from ciphermq._common.clock import RemoteClock
from ciphermq._common.telemetry import get_logger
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

REASONS_REMEMBERED: Final = 16
"""How many logged reasons a waiting client remembers. The servers of a URL fail in a random order,
each with its own reason."""

_log = get_logger("client")
_user_log = get_logger("client.connection")
"""The log for what a waiting user should see."""

_UNREACHABLE: Final = (ConnectFailed, ConnectionLost, Unavailable, WaitTimeout)
"""`WaitTimeout` comes only after the TLS handshake, and so from the right port."""


def is_unreachable(error: BaseException) -> bool:
    """Whether a connection failed only because the broker can't be reached now. Waiting fixes
    neither a name without an address nor a refusal by TLS or the broker."""
    if isinstance(error, TlsFailed):
        return error.unfinished
    return isinstance(error, _UNREACHABLE) and not isinstance(error, HostUnknown)


def is_outage(error: BaseException) -> bool:
    """Whether a connection failed without a refusal. Unlike `is_unreachable`, this covers a peer
    that is silent in the handshake, which `connect` takes for a wrong port."""
    return error.temporary if isinstance(error, TlsFailed) else is_unreachable(error)


class ConnectionListener(Protocol):
    """A user of the connection, which is notified when the connection changes."""

    def attach(self, connection: BrokerConnection) -> None:
        """Use this connection from now on. The former may still be alive: finish on it."""

    def detach(self, connection: BrokerConnection) -> None:
        """This connection has ended."""

    def ending(self, connection: BrokerConnection) -> None:
        """The broker is closing this connection: the last moment to ack on it."""

    def settled(self, connection: BrokerConnection) -> bool:
        """Whether this listener awaits no answer on this connection."""


class ReconnectingConnection:
    """The connection of one client (aio-pika: `RobustConnection`).

    It is a `broker_connection.ConnectionOwner`."""

    def __init__(
        self, url: str, opener: Callable[[], Awaitable[BrokerConnection]], close_timeout: float
    ) -> None:
        """`opener` opens a connection whose owner is this object."""
        self.url = url
        self.connections_made = 0
        """Opened so far."""
        self.affinity = Affinity()
        self.broker_clock: RemoteClock | None = None
        """None while there is no connection."""
        self._listeners: list[ConnectionListener] = []
        self._opener = opener
        self._close_timeout = close_timeout
        self._loop = asyncio.get_running_loop()
        self._backoff = Backoff()
        self._current: BrokerConnection | None = None
        self._retiring: dict[BrokerConnection, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._waiting: dict[asyncio.Future[BrokerConnection], None] = {}
        self._reconnect_task: asyncio.Task[None] | None = None
        self._loop_end = self._wait_for_loop_end()
        self._closed = False
        self._down_since = self._loop.time()
        self._last_error: Exception | None = None

    # --- for its users ----------------------------------------------------------------------------

    @property
    def current(self) -> BrokerConnection | None:
        """The connection to use now; None while there is none."""
        connection = self._current
        return connection if connection is not None and connection.alive else None

    @property
    def refusal(self) -> Exception | None:
        """Why there is no connection, if TLS or the broker has refused the last attempt."""
        error = self._last_error
        if self.current is None and isinstance(error, TlsFailed | ProtocolNotOffered | Refused):
            return None if is_outage(error) else error
        return None

    @property
    def recent_outage(self) -> Unavailable | None:
        """Why a server has just closed a connection. One that is cut off from its queues accepts
        the next, and names the cause only when it closes that too."""
        error = self._last_error
        is_recent = self._loop.time() - self._down_since < 2 * limits.RECONNECT_BACKOFF_MAX
        return error if is_recent and isinstance(error, Unavailable) else None

    @property
    def closed(self) -> bool:
        """Whether no further connection will be made."""
        return self._closed

    def check_open(self) -> None:
        """Raise `UsageError` after `close`, and in another process or event loop."""
        self.affinity.check()
        if self._closed:
            raise UsageError("this client is closed")

    async def wait_connected(self, limit: float) -> BrokerConnection:
        """The current connection; waits for one if needed.

        Raises `WaitTimeout` after `limit` seconds.
        """
        self.check_open()
        if (connection := self.current) is not None:
            return connection
        waiting: asyncio.Future[BrokerConnection] = self._loop.create_future()
        self._waiting[waiting] = None
        try:
            async with asyncio.timeout(limit):
                return await waiting
        except TimeoutError:
            if (connection := self.current) is not None:  # it came together with the timeout
                return connection
            raise WaitTimeout(f"waited {limit:.3g} s for a connection: {self.describe()}") from None
        finally:
            self._waiting.pop(waiting, None)

    def describe(self) -> str:
        """The state of the connection, for error messages."""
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
        """The reverse of `add_listener`."""
        if listener in self._listeners:
            self._listeners.remove(listener)

    async def start(self, wait: float) -> None:
        """Make the first connection, or raise why it failed. With `wait`, an unreachable broker is
        retried for that many seconds, and the last failure is raised."""
        deadline = self._loop.time() + wait
        while True:
            try:
                self._adopt(await self._opener())
                break
            except CipherMQError as error:
                delay = self._backoff.next()
                if not is_unreachable(error) or self._loop.time() + delay > deadline:
                    raise
                _log.info("no connection yet", url=self.url, error=str(error))
                await asyncio.sleep(delay)
        await anext(self._loop_end)
        self._start_reconnect_task()

    async def close(self) -> None:
        """Close all connections, in order where they are alive."""
        self._closed = True
        tasks = [
            task for task in (self._reconnect_task, *self._retiring.values()) if task is not None
        ]
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._loop_end.aclose()
        finally:  # also if this is cancelled: the broker would keep the unacked messages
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
                await self._reconnect()
                continue
            await self._changed.wait()
            self._changed.clear()

    async def _reconnect(self) -> None:
        """After a bug, callers that wait for a connection get its error at once."""
        connection = None
        try:
            connection = await self._open_with_retries()
            self._adopt(connection)
        except Exception as error:
            if connection is not None:  # some listeners may not have got it
                connection.close("an internal error")
            self._fail_waiting(error)
            raise

    def _reconnect_task_ended(self, _: asyncio.Task[None]) -> None:
        """The task has ended: at `close`, or because the program cancelled all tasks."""
        if not self._closed:
            # Not at once: some programs cancel tasks until there are none.
            self._loop.call_later(limits.RECONNECT_BACKOFF_INITIAL, self._start_reconnect_task)

    async def _wait_for_loop_end(self) -> AsyncGenerator[None]:
        """End the task with the event loop if nobody closes the client: `asyncio.run` cancels all
        tasks, and then closes all asynchronous generators, such as this one."""
        try:
            yield
        finally:
            self._closed = True
            if self._reconnect_task is not None and not self._reconnect_task.done():
                self._reconnect_task.cancel()
                await asyncio.wait((self._reconnect_task,))

    async def _open_with_retries(self) -> BrokerConnection:
        logged: deque[str] = deque(maxlen=REASONS_REMEMBERED)
        while True:
            await asyncio.sleep(self._backoff.next() if self._backoff.attempts else 0.0)
            try:
                connection = await self._opener()
            except (CipherMQError, OSError) as error:
                self._last_error = error
                if not self._backoff.attempts:
                    self._backoff.next()
                reason = str(error)
                if reason not in logged:  # each reason once: it can take hours
                    event = (
                        "waiting for the broker" if is_outage(error) else "no connection, retrying"
                    )
                    _user_log.warning(event, url=self.url, reason=reason)
                    logged.append(reason)
            else:
                if logged:
                    _user_log.warning("connected to the broker again", url=self.url)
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
        """Keep short-lived connections from following each other in a tight loop. After a useful
        one the delay is short; after others it grows each time."""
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
        """The broker wants this connection replaced."""
        if connection is self._current:
            self.broker_clock = connection.clock
            self._changed.set()

    def ending(self, connection: BrokerConnection) -> None:
        """The broker is closing the connection."""
        for listener in list(self._listeners):
            listener.ending(connection)

    def ended(self, connection: BrokerConnection, error: CipherMQError) -> None:
        """A connection has ended."""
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

"""Connects to the nodes of a RabbitMQ cluster, and explains why a connection has failed."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from socket import gaierror
from typing import Any, Final, cast
from urllib.parse import quote

import msgspec
from aiormq import AMQPError, Channel, ChannelInvalidStateError
from pamqp.exceptions import PAMQPException

from ciphermq._common.hints import shell_words
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.shielding import shield
from ciphermq.cluster.engine.nodes.node_connection import HEARTBEAT, READ_TIMEOUT, NodeConnection
from ciphermq.errors import ClusterError, Unavailable
from ciphermq.transport.address import HostPort, format_address

_CONNECT_TIMEOUT: Final = 10.0
_HEAD_START: Final = 1.0
"""Seconds that a node has to answer before the next node is tried in parallel."""
_RECONNECT_GRACE: Final = 5.0
"""The minimum seconds for which a server tries to reconnect to RabbitMQ before it considers itself
cut off.
"""
_CLOSE_TIMEOUT: Final = 5.0
_CANCEL_INTERVAL: Final = 0.2
_RETRY_DELAY: Final = 0.2
"""Seconds to wait after every node has failed, before trying all nodes again."""
_NONE: Final[Mapping[HostPort, float]] = {}

FAILURES: Final = (AMQPError, OSError, RuntimeError, TimeoutError)
"""The exceptions that aiormq raises for a failed connection or channel. It raises `RuntimeError`
for one that is closed."""


class ClusterOptions(msgspec.Struct, frozen=True):
    """The addresses of a RabbitMQ cluster's nodes, and the settings for logging in to them."""

    nodes: tuple[HostPort, ...]
    vhost: str = "/"
    user: str = "guest"
    password: str = "guest"  # noqa: S105  (RabbitMQ's own default, which works on loopback only)
    tls: ssl.SSLContext | None = None
    """The TLS context, or None to connect without TLS."""
    timeout: float = 30.0
    """Seconds that a request waits for the cluster, for example while a queue elects a leader."""

    def __repr__(self) -> str:
        # The default text has the password, which an error tracker would upload with a traceback.
        return f"<RabbitMQ's user {self.user!r} in the virtual host {self.vhost!r}>"


async def end_tasks(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks repeatedly until they have ended.

    One cancellation is not enough. A cancelled aiormq call may raise its own error in place of
    `CancelledError`, and the task may handle that error and go on.
    """
    left = set(tasks)
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=_CANCEL_INTERVAL)
    await asyncio.gather(*tasks, return_exceptions=True)


async def close_channel(channel: Channel) -> None:
    """Close a channel. Ignore errors, and wait at most `_CLOSE_TIMEOUT` for RabbitMQ's answer."""
    if channel.is_closed:
        return
    with suppress(*FAILURES):
        async with asyncio.timeout(_CLOSE_TIMEOUT):
            # aiormq raises the given error in all tasks that wait on the channel. Its default is
            # `CancelledError`, which would end those tasks, so pass an ordinary error.
            closing = channel.close(ChannelInvalidStateError("the channel was closed"))
            # If the closing is cancelled, aiormq sends a second `Channel.Close`. RabbitMQ then ends
            # the whole connection, which other clients' requests and deliveries share.
            await shield(closing)


class ClusterConnection:
    """A connection to any node of the cluster, which reconnects on the next use after a loss."""

    def __init__(
        self, options: ClusterOptions, purpose: str, *, avoided: Mapping[HostPort, float] = _NONE
    ) -> None:
        """Prepare the connection, without connecting yet.

        `purpose` names the connection on RabbitMQ's management page. `avoided` lists the nodes that
        should be tried last, each with the event-loop time until which that applies.
        """
        self._options = options
        self._purpose = purpose
        self._avoided = avoided
        self._next = random.randrange(len(options.nodes))  # noqa: S311  (it spreads load)
        self._connection: NodeConnection | None = None
        self._opening = asyncio.Lock()
        self._discarded: set[asyncio.Task[Any]] = set()
        self._closed = False
        self._connecting_since: float | None = None
        self.failure: str | None = None
        """Why the last attempt to connect failed, or None if it succeeded."""
        self.channel_max = 0
        """The limit on channels that the most recently connected node has set, or 0 if there is no
        limit or it is unknown.
        """

    @property
    def node(self) -> HostPort:
        """The node that is connected, or that will be tried next."""
        return self._options.nodes[self._next % len(self._options.nodes)]

    @property
    def is_connecting(self) -> bool:
        """Whether a connection has been requested and no attempt has succeeded yet."""
        return self._connecting_since is not None

    def is_cut_off(self) -> bool:
        """Return whether reconnecting has failed for so long that this server counts as cut off.

        A server that is cut off makes its receivers move to other servers. But the node that we
        were last connected to may keep our unacked deliveries until its heartbeat timeout, even if
        a firewall has reset our end of the connection. A receiver that moved before then would get
        newer messages ahead of those deliveries. So this is True only after that timeout.
        """
        since = self._connecting_since
        if since is None:
            return False
        now = asyncio.get_running_loop().time()
        heard = since if self._connection is None else self._connection.heard
        return now - since > _RECONNECT_GRACE and now - heard > READ_TIMEOUT

    def lacks_permission(self, error: BaseException) -> ClusterError:
        """Return the error that explains how to grant the RabbitMQ user the missing permissions."""
        user, vhost = self._options.user, self._options.vhost
        command = shell_words("rabbitmqctl", "set_permissions", "-p", vhost, user, *[".*"] * 3)
        return ClusterError(
            f"the user {user!r} needs all permissions in RabbitMQ's virtual host {vhost!r}: run "
            f"`{command}` ({error})"
        )

    async def open(self) -> NodeConnection:
        """Return the connection, reconnecting if it was lost.

        Raises `ClusterError` if no node accepts one, or if `close` is called before the login ends.
        """
        async with self._opening:
            if self._connection is not None:
                if not self._connection.is_closed:
                    return self._connection
                # The node of the lost connection may be down, so try the next node first.
                self._next += 1
            if self._connecting_since is None:
                self._connecting_since = asyncio.get_running_loop().time()
            try:
                self._connection = await self._connect_to_any()
            except ClusterError as error:
                self.failure = str(error)
                raise
            if self._closed:  # `close` came during the login, and found nothing to close
                self._connection.abort()
                raise ClusterError("the broker is stopping")
            self.failure = None
            self._connecting_since = None
            self.channel_max = self._connection.connection_tune.channel_max
            return self._connection

    async def _connect_to_any(self) -> NodeConnection:
        """Connect to the first node that answers.

        The nodes are tried in turn. If one doesn't answer within `_HEAD_START`, the next is tried
        in parallel.
        """
        nodes, now = self._options.nodes, asyncio.get_running_loop().time()
        left = deque(
            sorted(
                range(self._next, self._next + len(nodes)),
                key=lambda number: self._avoided.get(nodes[number % len(nodes)], 0) > now,
            )
        )
        trying: dict[asyncio.Task[NodeConnection], int] = {}
        reasons = []
        is_outage = True
        try:
            while left or trying:
                if left:
                    number = left.popleft()
                    connecting = self._connect(nodes[number % len(nodes)])
                    trying[asyncio.create_task(connecting)] = number
                done, _ = await asyncio.wait(
                    trying,
                    timeout=_HEAD_START if left else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    try:
                        connected = task.result()
                    except FAILURES as error:
                        node = nodes[trying.pop(task) % len(nodes)]
                        reasons.append(f"{format_address(node)}: {self._explain(error)}")
                        is_outage = is_outage and _is_outage(error)
                    else:
                        self._next = trying.pop(task)
                        return connected
        finally:
            for task in trying:
                self._discard(task)
        failure = ClusterError(f"no RabbitMQ node lets this server in: {'; '.join(reasons)}")
        failure.is_outage = is_outage
        raise failure

    def _discard(self, connecting: asyncio.Task[NodeConnection]) -> None:
        """Cancel a connection attempt, and abort the connection if it is made all the same."""

        def ended(task: asyncio.Task[NodeConnection]) -> None:
            self._discarded.discard(task)
            if not task.cancelled() and task.exception() is None:
                task.result().abort()

        self._discarded.add(connecting)
        connecting.cancel()
        connecting.add_done_callback(ended)

    def leave(self) -> None:
        """Abort the current connection, so that the next use connects to another node."""
        if self._connection is not None:
            self._connection.abort()

    async def channel(self, *, confirms: bool = False) -> Channel:
        """Return a new channel; wait for the cluster if necessary.

        Raises `Unavailable` if no channel can be opened within the timeout.
        """
        problem: BaseException | None = None
        try:
            async with asyncio.timeout(self._options.timeout):
                while not self._closed:
                    try:
                        connection = await self.open()
                        channel = await connection.channel(publisher_confirms=confirms)
                        return cast("Channel", channel)
                    except (ClusterError, *FAILURES) as error:
                        problem = error
                    await asyncio.sleep(_RETRY_DELAY)
        except TimeoutError:
            pass
        if self._closed:
            raise Unavailable("the broker is stopping")
        raise Unavailable(str(problem or "") or "RabbitMQ does not answer")

    @property
    def alarm(self) -> str | None:
        """Why RabbitMQ blocks publishes on this connection, or None if it doesn't."""
        connection = self._connection
        return None if connection is None or connection.is_closed else connection.alarm

    def blocked(self) -> bool:
        """Return whether RabbitMQ blocks publishes because of a memory or disk alarm."""
        return self.alarm is not None

    async def close(self) -> None:
        """Close the connection permanently."""
        self._closed = True
        if self._connection is not None:
            with suppress(*FAILURES):
                async with asyncio.timeout(_CLOSE_TIMEOUT):
                    await self._connection.close()

    @holds_secrets
    async def _connect(self, node: HostPort) -> NodeConnection:
        options = self._options
        login = f"{quote(options.user, safe='')}:{quote(options.password, safe='')}"
        where = f"{format_address(node)}/{quote(options.vhost, safe='')}?heartbeat={HEARTBEAT}"
        connection = NodeConnection(
            f"{'amqps' if options.tls else 'amqp'}://{login}@{where}",
            tls=options.tls,
            name=f"ciphermq: {self._purpose}",
        )
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                await connection.connect()
        except (StopAsyncIteration, EOFError, PAMQPException) as error:
            # aiormq doesn't wrap these errors. They occur, for example, when a load balancer
            # without backends closes the connection at once.
            raise ConnectionError("the connection ended before AMQP's login") from error
        except asyncio.CancelledError, TimeoutError:
            # aiormq logs in with its own task, which can succeed just before we are interrupted.
            # The connection would then stay open with no owner, so we abort it.
            connection.abort()
            raise
        return connection

    def _explain(self, error: BaseException) -> str:
        """Explain why connecting failed and what to do about it, without showing the password."""
        options = self._options
        error = _first_cause(error)
        said = str(error)
        # If RabbitMQ refuses the virtual host, aiormq reports only that, and drops RabbitMQ's
        # reason. So our message names both possible causes.
        if _refuses_vhost(error):
            return (
                f"the virtual host {options.vhost!r} is missing there, or the user "
                f"{options.user!r} has no permission for it (`rabbitmqctl add_vhost`, "
                "`rabbitmqctl set_permissions`)"
            )
        if _refuses_login(error):
            return f"the log-in of the user {options.user!r} was refused: check its password"
        match error:
            case TimeoutError():
                return f"it did not answer within {_CONNECT_TIMEOUT:g} s"
            case ssl.SSLCertVerificationError():
                return f"its certificate can't be verified ({error.verify_message})"
            case ssl.SSLError() if error.reason == "WRONG_VERSION_NUMBER":
                return "that port has no TLS: name the node's TLS port, or set engine.tls = false"
            case ssl.SSLError():
                return f"TLS failed: {error.reason or error}"
            case gaierror():
                return f"the host's name is unknown ({error.strerror})"
            case ConnectionRefusedError():
                return "nothing listens there (connection refused)"
            case _:
                secret = options.password
                return (said.replace(secret, "(hidden)") if secret else said) or repr(error)


def _first_cause(error: BaseException) -> BaseException:
    while isinstance(error.__cause__, OSError):
        error = error.__cause__
    return error


def _refuses_vhost(error: BaseException) -> bool:
    return "vhost" in str(error) or "Connection.OpenOk" in str(error)


def _refuses_login(error: BaseException) -> bool:
    return "ACCESS_REFUSED" in str(error)


def _is_outage(error: BaseException) -> bool:
    """Return whether a failure to connect may end without a change to settings or permissions."""
    error = _first_cause(error)
    return not (isinstance(error, ssl.SSLError) or _refuses_vhost(error) or _refuses_login(error))

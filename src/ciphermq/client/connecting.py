"""`connect`: opens an identity and connects a client to the broker.

Importing the client takes a tenth of a second. `connect` does that in another thread, when the
first client connects, so that the application's event loop keeps running.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Generator
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ciphermq._common import arguments, limits
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.process.threads import in_thread
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.client.environment import URL_VARIABLE, load_identity
from ciphermq.errors import UsageError
from ciphermq.transport.options import LinkOptions

if TYPE_CHECKING:
    from ciphermq.client.client import Client
    from ciphermq.identity.identity import Identity


class ConnectContext:
    """The result of `connect`.

    Use it with ``async with``, or ``await`` it and close the client yourself.
    """

    def __init__(self, open_client: Callable[[], Awaitable[Client]]) -> None:
        self._open = open_client
        self._client: Client | None = None

    def __await__(self) -> Generator[Any, None, Client]:
        return self._open().__await__()

    async def __aenter__(self) -> Client:
        self._client = await self._open()
        return self._client

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self._client is not None:
            await self._client.close(error)

    if not TYPE_CHECKING:
        # These methods are hidden from type checkers, so that type checkers still reject a plain
        # `with`.

        def __enter__(self) -> None:
            raise TypeError(
                "ciphermq.connect() needs `async with`; without asyncio, use "
                "`with ciphermq.sync.connect()`"
            )

        def __exit__(self, *_: object) -> None:
            """Do nothing. Without this method, `with` would fail before it calls `__enter__`."""


def connect(
    url: str | None = None,
    *,
    identity: Identity | str | Path | None = None,
    passphrase: str | None = None,
    wait: Seconds = 0.0,
    connect_timeout: Seconds = limits.CONNECT_TIMEOUT,
    request_timeout: Seconds = limits.REQUEST_TIMEOUT,
    send_timeout: Seconds = limits.SEND_TIMEOUT,
    close_timeout: Seconds = limits.CLOSE_TIMEOUT,
    send_window: int = limits.SEND_WINDOW,
    options: LinkOptions | None = None,
) -> ConnectContext:
    """Connect to a broker.

    After the first connection, the client reconnects by itself whenever the connection breaks.
    Durations are seconds or a `timedelta`.

    The connection is made, and its errors are raised, when the result is awaited or entered.

    Args:
        url: `cmq://HOST:PORT`, `zmq+tls://HOST:PORT`, or `cmq://A:PORT,B:PORT` for several servers.
            The default is `$CIPHERMQ_URL`, else the identity's URL.
        identity: An `Identity`, the path of its directory, or its name. A name is looked up in the
            deployment's directory (`$CIPHERMQ_HOME`), and then among the user's own identities. The
            default is `$CIPHERMQ_IDENTITY`, else the only identity there is. An identity in
            `$CIPHERMQ_IDENTITY_SECRET` is found by its name, and counts as the only one.
        passphrase: Opens the identity's keys. The default is `$CIPHERMQ_PASSPHRASE`, or what the
            command in `$CIPHERMQ_PASSPHRASE_COMMAND` prints.
        wait: How long to retry while the broker is unreachable; `math.inf` retries forever. By
            default the first failure is raised. Errors that waiting can't fix, such as an unknown
            host or a refused certificate, are raised at once. A TLS handshake timeout is also
            raised at once, because it usually means a wrong port.
        connect_timeout: The timeout for each step of one attempt: TCP, TLS and HELLO.
        request_timeout: The timeout for the answer to a request, including the wait for a
            connection.
        send_timeout: The timeout for a message's confirmation, including the wait for a connection.
        close_timeout: How long `close` waits for outstanding confirmations.
        send_window: How many batches of a sender may be unconfirmed.
        options: Low-level timeouts and buffer sizes of the connection. They replace
            `connect_timeout`.

    Returns:
        An object to await, or to enter with `async with`, to get the `Client`. `async with` also
        closes the client.

    Raises:
        UsageError: An argument is invalid, or there is no URL.
        IdentityError: The identity can't be found or opened, or its certificate is not valid.
        KeyServiceFailed: The command for the passphrase failed.
        ConnectFailed: The broker is unreachable; `HostUnknown` if its name has no address.
        TlsFailed: One side refused the other's certificate, or the handshake didn't finish.
        ProtocolNotOffered: The server doesn't speak cmq/2.
        WaitTimeout: A step took longer than `connect_timeout`.

    Cancellation:
        Abandons the attempt.
    """
    url = arguments.text("url", url) if url else None
    send_window = arguments.size("send_window", send_window, 1)
    wait = arguments.seconds("wait", wait)
    arguments.seconds("request_timeout", request_timeout)
    arguments.seconds("send_timeout", send_timeout)
    arguments.optional_seconds("connect_timeout", connect_timeout)
    arguments.optional_seconds("close_timeout", close_timeout)

    @holds_secrets
    async def open_client() -> Client:
        who = await in_thread(_identity_of, identity, passphrase)
        from ciphermq.client.client import Client
        from ciphermq.client.context import ClientContext, ClientTimeouts
        from ciphermq.transport.address import check_portable

        where = url or os.environ.get(URL_VARIABLE) or who.url
        if not where:
            raise UsageError(
                f"the identity in {who.path} has no broker URL: pass one, or set {URL_VARIABLE}"
            )
        check_portable(where)
        link = options or LinkOptions(
            connect_timeout=to_seconds(connect_timeout),
            handshake_timeout=to_seconds(connect_timeout),
        )
        timeouts = ClientTimeouts(
            connect=to_seconds(connect_timeout),
            request=to_seconds(request_timeout),
            send=to_seconds(send_timeout),
            close=to_seconds(close_timeout),
        )
        context = ClientContext(who, where, timeouts, link)
        client = Client(context, send_window)
        await context.start(wait)
        return client

    return ConnectContext(open_client)


def _identity_of(who: Identity | str | Path | None, passphrase: str | None) -> Identity:
    """Return the identity that `who` selects, and import the client's modules in this thread."""
    import_module("ciphermq.client.client")
    from ciphermq.identity.identity import Identity

    return who if isinstance(who, Identity) else load_identity(who, passphrase)

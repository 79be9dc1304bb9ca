"""The sockets of `ciphermq.zmq` for asyncio.

::

    tls = await asyncio.to_thread(client_context, identity="identities/alice")
    async with TlsReq(tls, server_name="service.example") as client:
        client.connect("tcp://service.example:5555")
        async with asyncio.timeout(10):
            await client.send_multipart([b"a", b"request"])
            answer = await client.recv_multipart()

The classes have the same names as the blocking sockets. `send`, `send_multipart`, `recv` and
`recv_multipart` are coroutines without a `timeout`: use `asyncio.timeout` or cancel them. The
coroutine `drain` replaces `flush`. `bind`, `connect`, `renew`, `end` and `close` are plain methods.
Contexts, `Peer`, `Timeouts` and `SessionLimits` are those of `ciphermq.zmq`. Make a socket in a
running loop, and use it only in that loop's thread.
"""

from ciphermq.zmq import (
    Peer,
    SessionLimits,
    Timeouts,
    client_context,
    server_context,
)
from ciphermq.zmq.sockets.aio import TlsDealer, TlsReq, TlsRouter

__all__ = [
    "Peer",
    "SessionLimits",
    "Timeouts",
    "TlsDealer",
    "TlsReq",
    "TlsRouter",
    "client_context",
    "server_context",
]

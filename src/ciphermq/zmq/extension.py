"""ZeroMQ as a transport between the message queue's clients and its server."""

from __future__ import annotations

from typing import Final

from ciphermq.transport.extensions import TransportExtension
from ciphermq.zmq.sockets.connection import open_connection
from ciphermq.zmq.sockets.listener import ZmqListener


class ZmqTransport:
    """The transport of ``zmq+tls://`` addresses."""

    connect = staticmethod(open_connection)
    listener = ZmqListener


TRANSPORT: Final[TransportExtension] = ZmqTransport()

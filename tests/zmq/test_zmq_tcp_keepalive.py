"""ZeroMQ's TCP connections have keepalives, unless the application has chosen otherwise."""

from __future__ import annotations

import socket

import pytest

import zmq
from ciphermq.zmq.sockets.socket_io import configure, new_socket
from support.keepalives import Keepalives, keepalives_to


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [({}, Keepalives()), ({zmq.TCP_KEEPALIVE_IDLE: 200}, Keepalives(idle=200))],
)
def test_a_connection_has_the_contexts_keepalives_or_ours(chosen, expected) -> None:
    with zmq.Context() as context, socket.create_server(("127.0.0.1", 0)) as listener:
        for option, value in chosen.items():
            context.setsockopt(option, value)
        port = listener.getsockname()[1]
        with new_socket(zmq.DEALER, context) as dealer:
            configure(dealer)
            dealer.connect(f"tcp://127.0.0.1:{port}")
            with listener.accept()[0] as peer:
                assert peer.recv(1)  # ZeroMQ sends its greeting after it has set the options
                assert keepalives_to(port) == [expected]

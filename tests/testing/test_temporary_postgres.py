"""A temporary PostgreSQL ends when it is told to."""

from __future__ import annotations

import signal
import socket
from contextlib import ExitStack

import pytest

from ciphermq.testing import postgres
from support.sql.postgres import Postgres, required_binaries

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT])
def test_postgres_ends_although_a_client_has_just_connected_and_is_silent(number, monkeypatch):
    with Postgres(required_binaries()) as server, ExitStack() as stack:
        monkeypatch.setattr(postgres, "_START_TIMEOUT", 20.0)  # less than it waits for the client
        process = server._process
        server.freeze()
        stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        process.send_signal(number)  # which it reads before it accepts the connection
        server.thaw()
        server._end(number)
        assert process.returncode == 0

"""The broker's clock is corrected under a connection that can't be replaced for now."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from ciphermq._common.limits import DAY
from ciphermq.errors import ClockWrong, ConnectFailed
from ciphermq.server.sessions.session import Session

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("error", [2 * DAY, -2 * DAY])
async def test_a_client_follows_the_corrected_clock_on_its_old_connection(
    broker, bob, join, monkeypatch, error
):
    broker.clock_ahead_ms = error * 1000
    alice = await join("alice")
    with pytest.raises(ClockWrong):
        await alice.sender("bob").send("while it is wrong")

    async def refused():
        raise ConnectFailed("as while the broker has only a postdated CRL")

    link = alice._context.connection
    monkeypatch.setattr(link, "_opener", refused)
    broker.clock_ahead_ms = 0
    broker.server._follow_clock()
    await broker.until(lambda _: link.current.replacing)

    await alice.sender("bob").send("when it is right")
    await broker.reaches("bob", 1, 0)
    assert link.connections_made == 1


async def test_a_client_whose_hello_was_outdated_follows_the_corrected_clock(
    broker, bob, join, monkeypatch
):
    # The client's machine was suspended for 40 days between making its HELLO and sending it.
    on_hello = Session._on_hello
    broker.clock_ahead_ms = 2 * DAY * 1000
    with monkeypatch.context() as patch:
        patch.setattr(
            Session,
            "_on_hello",
            lambda self, it: on_hello(self, replace(it, now_ms=it.now_ms - 40 * DAY * 1000)),
        )
        alice = await join("alice")
    broker.clock_ahead_ms = 0
    broker.server._follow_clock()
    await broker.until(lambda _: alice._context.connection.connections_made == 2)
    await alice.sender("bob").send("when it is right")
    await broker.reaches("bob", 1, 0)

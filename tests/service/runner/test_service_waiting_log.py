"""What a client and a starting service log while all servers of their URL are down."""

from __future__ import annotations

import pytest

from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.connection.reconnect import ReconnectingConnection
from ciphermq.errors import ConnectFailed
from ciphermq.service.outages import retrying


@pytest.mark.parametrize("is_starting", [True, False])
async def test_each_servers_reason_is_logged_once(is_starting, caplog, monkeypatch):
    monkeypatch.setattr(Backoff, "next", lambda _: 0.0)
    reasons = ["nothing listens at a:7443", "nothing listens at b:7443"]
    failures = reasons * 5

    async def connect():
        if failures:
            raise ConnectFailed(failures.pop())

    if is_starting:
        await retrying("the broker", connect)
    else:
        await ReconnectingConnection("cmq://a,b", connect, 1.0)._open_with_retries()

    assert [caplog.text.count(each) for each in reasons] == [1, 1]

"""Which message of a sender may go next on a channel of RabbitMQ."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from ciphermq.cluster.engine.publishing.order import SendingOrder

pytestmark = pytest.mark.extended


async def test_a_refused_message_is_not_overtaken_until_it_goes_again() -> None:
    order = SendingOrder()
    channel: Any = SimpleNamespace(is_closed=False)
    first = order.add()
    assert await order.wait_until_next(first, channel)
    order.remove(first, confirmed_on=channel)
    second = order.add()
    assert await order.wait_until_next(second, channel)
    order.refused(second, channel)
    third = asyncio.create_task(order.wait_until_next(order.add(), channel))
    await asyncio.sleep(0)
    assert not third.done()
    assert await order.wait_until_next(second, channel)
    assert await third

"""Proxies that tests share, and the nodes that they put behind them."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from support.rabbit.proxy import Proxies
from support.rabbit.rabbitmq import blue, green, rabbitmq, rabbitmq_alone, rabbitmq_shared

__all__ = ["blue", "green", "rabbitmq", "rabbitmq_alone", "rabbitmq_shared"]


@pytest.fixture(scope="session")
def proxy_pool() -> Iterator[Proxies]:
    with ExitStack() as stack:
        yield Proxies(stack)

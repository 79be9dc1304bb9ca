"""What is said when a broker answers no more, after everything has been moved."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest

from ciphermq.errors import MoveError
from ciphermq.proxy.migration import vhost_drain

pytestmark = pytest.mark.extended


class Hanging:
    """A broker whose management interface took the question and says nothing."""

    async def counts(self, vhost: str, names: list[str]) -> dict[str, int]:
        await asyncio.Event().wait()
        raise AssertionError

    def __str__(self) -> str:
        return "green:15671"


async def test_a_target_that_hangs_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vhost_drain, "_LATE", 0.01)
    broker = Hanging()
    work = vhost_drain._Work("orders", broker, broker, deque(), "orders", "orders")  # type: ignore[arg-type]
    with pytest.raises(MoveError, match="green:15671"):
        await vhost_drain._verify(work)

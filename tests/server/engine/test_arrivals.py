"""Publishes to a queue whose older messages are still on their way: who waits, who is refused."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.errors import Unavailable
from ciphermq.server.engine import arrivals
from ciphermq.server.engine.arrivals import Arrivals


class Publishes:
    """Makes publishes, and records in `gone` the order in which they were let through."""

    def __init__(self) -> None:
        self.arrivals = Arrivals()
        self.gone: list[str] = []
        self.refused: list[str] = []

    def publish(self, what: str, client: str, *queues: str) -> asyncio.Task[None]:
        async def publish() -> None:
            try:
                await self.arrivals.wait(client, queues)
            except Unavailable:
                self.refused.append(what)
            else:
                self.gone.append(what)

        return asyncio.get_running_loop().create_task(publish())


async def turns() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_publishes_wait_in_order_for_what_is_older() -> None:
    found = Publishes()
    found.arrivals.expect("deep", 5)
    found.arrivals.expect("other", 1)
    found.publish("a1", "ann", "deep", "free")
    found.publish("a2", "ann", "free")  # must not overtake the one before, which goes there too
    found.publish("a3", "ann", "elsewhere")
    found.publish("b1", "bob", "free")
    found.publish("b2", "bob", "deep", "other")
    await turns()
    assert found.gone == ["a3", "b1"]
    found.arrivals.arrived("deep", 3)
    assert found.arrivals.left("deep") == 2
    with pytest.raises(Unavailable, match=r"'deep'.*\b2\b"):
        found.arrivals.require("deep")
    found.arrivals.done("deep")
    await turns()
    assert found.gone == ["a3", "b1", "a1", "a2"]
    assert found.arrivals
    found.arrivals.done("other")
    await turns()
    assert found.gone[-1] == "b2"
    assert not found.arrivals
    assert not found.refused


@pytest.mark.usefixtures("virtual_time")
async def test_a_refused_publish_is_not_overtaken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrivals, "_WAIT_TIMEOUT", 0.01)
    found = Publishes()
    found.arrivals.expect("deep", 5)
    first, second = found.publish("a1", "ann", "deep"), found.publish("a2", "ann", "deep")
    await asyncio.gather(first, second)
    found.arrivals.done("deep")
    # Ann may not have seen the refusal yet.
    await asyncio.gather(found.publish("a3", "ann", "deep"), found.publish("b1", "bob", "deep"))
    assert found.refused == ["a1", "a2", "a3"]
    assert found.gone == ["b1"]
    while found.arrivals:
        await asyncio.sleep(0.01)
    await found.publish("a1 again", "ann", "deep")
    assert found.gone == ["b1", "a1 again"]


async def test_new_publishes_do_not_overtake_those_that_are_about_to_wake_up() -> None:
    found = Publishes()
    found.arrivals.expect("q", 1)
    found.publish("a", "alice", "q")
    await turns()
    found.publish("b", "alice", "q")
    found.arrivals.done("q")
    found.publish("c", "alice", "q")
    await turns()
    assert found.gone == ["a", "b", "c"]
    assert not found.arrivals

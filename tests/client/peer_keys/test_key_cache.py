"""The cache of what was fetched about clients."""

from __future__ import annotations

import asyncio

from ciphermq.client.connection.fetch_cache import FetchCache


async def test_a_key_fetched_before_its_invalidation_is_not_cached() -> None:
    answered = asyncio.Event()
    answers = iter(["old", "new"])

    async def fetch(_client: str) -> str:
        answer = next(answers)
        await answered.wait()
        return answer

    cache = FetchCache(fetch, lifetime=60)
    asking = asyncio.create_task(cache.fetch("bob"))
    await asyncio.sleep(0)
    cache.discard("bob")
    answered.set()
    assert await asking == "old"
    assert cache.get("bob") is None
    assert await cache.fetch("bob") == "new"
    assert cache.get("bob") == "new"

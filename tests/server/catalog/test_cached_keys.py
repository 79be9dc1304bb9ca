"""The cache of key records that bridges an outage of PostgreSQL."""

from __future__ import annotations

from ciphermq.server.catalog import (
    cached_keys,
)
from ciphermq.server.catalog.cached_keys import CachedKeys


def test_a_cached_record_is_served_for_a_limited_time() -> None:
    now = 0.0
    cache = CachedKeys(60, lambda: now)
    cache.put("a", 2, b"a")
    cache.put("a", 1, b"an answer that came late")
    cache.put("b", 1, b"b")
    cache.put("c", 1, b"c")
    now = 59.0
    assert [cache.recent(name) for name in "abc"] == [b"a", b"b", b"c"]
    cache.confirm([("b", 1), ("c", 2)])
    now = 60.0
    assert [cache.recent(name) for name in "abc"] == [None, b"b", None]


def test_the_cache_is_bounded_in_records_and_bytes() -> None:
    cache = CachedKeys(60, lambda: 0.0)
    for number in range(cached_keys._MAX_RECORDS + 5):
        cache.put(f"c{number}", 1, b"x")
        cache.put("in use", 1, b"x")
    assert (len(cache), cache.recent("in use"), cache.recent("c0")) == (10_000, b"x", None)
    large = bytes(cached_keys._MAX_BYTES // 4)
    for number in range(9):
        cache.put(f"g{number}", 1, large)
    assert list(cache.versions()) == ["g5", "g6", "g7", "g8"]

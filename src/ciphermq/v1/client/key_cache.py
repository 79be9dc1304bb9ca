"""Caches the public keys of 1.x receivers, and checks them against confirmed fingerprints.

A 1.x key is not signed by its owner, so a hostile server could hand out its own key and read the
messages. The only protection is pinning: a person compares the key's fingerprint with its owner, by
some way other than the server. Nothing is sealed to a key that is not pinned.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Coroutine
from typing import Any, Final

from ciphermq._common import limits
from ciphermq._common.process.threads import in_thread
from ciphermq.client.connection.fetch_cache import FetchCache
from ciphermq.errors import (
    KeyNotPinned,
    PinnedKeyChanged,
)
from ciphermq.identity.trust import TrustFile
from ciphermq.v1.keys import fingerprint

V1_KEY_CACHE: Final = 1000  # limit
"""Keys of 1.x receivers that a client keeps in memory."""


class V1KeyCache:
    """Fetches receivers' 1.x keys from the broker, and accepts only keys that a person confirmed.

    The broker could send a wrong key. So at each use, the confirmed (pinned) fingerprint is read
    from its file, and the key is compared with it. Only the broker's answer is cached.
    """

    def __init__(
        self,
        trust: TrustFile,
        fetch: Callable[[str], Coroutine[Any, Any, bytes]],
        *,
        lifetime: float = limits.KEY_CACHE_LIFETIME,
        max_entries: int = V1_KEY_CACHE,
    ) -> None:
        """Create an empty cache.

        `fetch` gets a client's current key from the broker. Its result is cached for `lifetime`
        seconds.
        """
        self._trust = trust
        self._cache = FetchCache(fetch, lifetime, max_entries)

    async def key(self, client: str) -> bytes:
        """Return the key of `client` that a person has confirmed, from the cache if possible.

        Raises `KeyNotPinned`, `PinnedKeyChanged`, or an error of `fetch`.
        """
        cached = self._cache.get(client)
        if cached is not None:
            try:
                return await self._checked(client, cached)
            except PinnedKeyChanged:
                self._cache.discard(client)  # another key was pinned after this one was cached
        return await self.newest(client)

    async def newest(self, client: str) -> bytes:
        """Fetch the client's key from the broker, and check it against the confirmed fingerprint.

        Raises the same errors as `key`.
        """
        return await self._checked(client, await self._cache.fetch(client))

    async def _checked(self, client: str, key: bytes) -> bytes:
        pinned = await in_thread(self._trust.v1_pin, client)
        return check_pinned(client, key, pinned)


def check_pinned(client: str, public_key: bytes, pinned: str | None) -> bytes:
    """Return `public_key` if `pinned` is its fingerprint.

    Raises `KeyNotPinned` if `pinned` is None, and `PinnedKeyChanged` if it is another fingerprint.
    """
    found = fingerprint(public_key)
    if pinned is None:
        raise KeyNotPinned(
            f"{client!r} has a key of CipherMQ 1.x, which no certificate confirms. Ask its owner "
            f"for the fingerprint, not through this server; if it is {found}, confirm it"
        )
    if not hmac.compare_digest(found, pinned.lower()):
        raise PinnedKeyChanged(
            f"the 1.x key of {client!r} has the fingerprint {found}, and {pinned} was confirmed: "
            "ask its owner which one is right; the server may have replaced the key"
        )
    return public_key

"""Reverse DNS for clients' addresses."""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict
from typing import Final

from ciphermq.proxy import limits

PROXY_NAMES_AT_ONCE: Final = 2
"""The most concurrent reverse DNS lookups.

The resolver has four threads, and some must stay free for looking up the backends.
"""


class Hostnames:
    """Resolves clients' host names by reverse DNS.

    A client never waits long: if the lookup times out, its address is used instead. Results are
    stored in a bounded cache for a limited time.
    """

    def __init__(self) -> None:
        self._known: OrderedDict[str, tuple[str, float]] = OrderedDict()
        self._asking: dict[str, asyncio.Task[str]] = {}

    def known(self, address: str) -> str:
        """Return the cached name, or else the address."""
        return self._known.get(address, (address, 0.0))[0]

    async def name(self, address: str) -> str:
        """Return the host name, or the address if there is none or the lookup times out."""
        loop = asyncio.get_running_loop()
        known = self._known.get(address)
        if known is not None and known[1] > loop.time():
            return known[0]
        task = self._asking.get(address)
        if task is None:
            # Each lookup blocks one of the few resolver threads for as long as DNS takes. So if
            # enough lookups are running, don't start another.
            if len(self._asking) >= PROXY_NAMES_AT_ONCE:
                return self.known(address)
            task = loop.create_task(self._ask(address))
            self._asking[address] = task
            task.add_done_callback(lambda _: self._asking.pop(address, None))
        # If the wait times out, the lookup continues, and caches the name for the next client from
        # this address.
        await asyncio.wait([task], timeout=limits.PROXY_NAME_TIMEOUT)
        return self.known(address)

    async def _ask(self, address: str) -> str:
        loop = asyncio.get_running_loop()
        try:
            name, _ = await loop.getnameinfo((address, 0), socket.NI_NAMEREQD)
        except OSError:
            name = address
        self._known[address] = name, loop.time() + limits.PROXY_NAME_LIFETIME
        self._known.move_to_end(address)
        while len(self._known) > limits.PROXY_SOURCES:
            self._known.popitem(last=False)
        return name

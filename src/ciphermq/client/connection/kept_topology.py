"""Declares again the queues and bindings that a running program needs, if the broker loses them.

A broker that is restored from a backup doesn't tell its clients which declarations it lacks. A
subscriber isn't told that its binding was removed either: it just gets no more messages. So the
client checks for itself. On each new connection, it checks the exchanges that it has declared and
the queues that it consumes from (see `keep`), before senders and receivers may use the connection.
It also checks the bindings at intervals.

The broker doesn't say why a binding is gone, so an operator's `unbind` is undone too. To end a
subscription, an operator stops the program first, or takes away its right to the exchange.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from ciphermq._common import limits
from ciphermq._common.background import restarting
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.connection.store_changes import MAX_DECLARATIONS, Declaration, StoreChanges
from ciphermq.errors import CipherMQError, Refused, TransportError
from ciphermq.protocol.cmq2 import frames

BINDING_CHECK_INTERVAL: Final = 5.0  # limit
"""How often a service or a subscriber checks that the broker still has its bindings."""

_RESTORED: Final = (
    "a binding was missing and is declared again, so messages may have been missed. To end a "
    "subscription, stop its program before you unbind"
)

_BINDING: Final = ("queue", "exchange", "routing_key")

_log = get_logger("client")


class KeptTopology:
    """Restores a client's missing exchanges, queues and bindings.

    It repeats only declarations that the client has made and not removed, which `store` remembers.
    So it never undoes the client's own `unbind` or `delete`.
    """

    def __init__(
        self,
        store: StoreChanges,
        register: Callable[[BrokerConnection], Awaitable[object]],
        current: Callable[[], BrokerConnection | None],
    ) -> None:
        """`register` registers the key record; `current` returns the client's connection."""
        self._store = store
        self._register = register
        self._current = current
        self._kept: WeakKeyDictionary[object, Declaration] = WeakKeyDictionary()
        self._failures: dict[Declaration, str] = {}
        """For each missing binding, why the broker refuses to declare it."""
        self._watching: asyncio.Task[None] | None = None

    def keep(self, holder: object, queue: str, binding: tuple[str, str] | None) -> None:
        """Restore `queue` and its `binding` whenever they go missing.

        This lasts until `holder` is passed to `release` or is garbage-collected.
        """
        if binding is None:
            self._kept[holder] = Declaration(frames.Declare, queue)
            return
        self._kept[holder] = Declaration(frames.Bind, queue, *binding)
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(restarting(self._watch), name="ciphermq bindings")

    def release(self, holder: object) -> None:
        """Stop restoring the queue and binding that `holder` has passed to `keep`."""
        self._kept.pop(holder, None)

    def why_missing(self) -> str | None:
        """Describe a missing binding that the broker refuses to restore, or return None.

        Any thread may call this.
        """
        for what, reason in dict(self._failures).items():
            return f"the queue {what.queue} is not bound to the exchange {what.exchange}: {reason}"
        return None

    async def compare(self, connection: BrokerConnection) -> None:
        """Declare again whatever the broker lacks on a new connection.

        Raises only a `TransportError`.
        """
        if exchanges := [each for each in self._store.made if each.queue is None]:
            found = {str(row.get("name")) for row in await _rows(connection, "exchanges", "")}
            await self._declare(connection, [it for it in exchanges if it.exchange not in found])
        for queue in dict.fromkeys(each.queue or "" for each in self._kept.values()):
            made = [each for each in self._store.made if each.queue == queue]
            if made and not await has_queue(connection, queue):
                await self._declare(connection, [it for it in made if it.kind is not frames.Bind])
        await self._compare_bindings(connection)

    async def close(self) -> None:
        """Stop checking the bindings."""
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.gather(self._watching, return_exceptions=True)

    async def _watch(self) -> None:
        while any(each.kind is frames.Bind for each in self._kept.values()):
            await asyncio.sleep(BINDING_CHECK_INTERVAL)
            if (connection := self._current()) is not None:
                with suppress(TransportError):
                    await self._compare_bindings(connection)

    async def _compare_bindings(self, connection: BrokerConnection) -> None:
        kept = dict.fromkeys(self._kept.values())
        wanted = [each for each in kept if each.kind is frames.Bind and self._store.wants(each)]
        found: set[tuple[str, ...]] = set()
        for queue in dict.fromkeys(each.queue or "" for each in wanted):
            rows = await _rows(connection, "bindings", queue)
            found |= {tuple(str(row.get(member)) for member in _BINDING) for row in rows}
        missing = [each for each in wanted if each[1:] not in found]
        self._failures = {each: why for each, why in self._failures.items() if each in missing}
        for what in missing:
            await self._bind(connection, what)

    async def _bind(self, connection: BrokerConnection, what: Declaration) -> None:
        names = {"queue": what.queue, "exchange": what.exchange, "routing_key": what.routing_key}
        try:
            # The queue to bind may be the client's inbox queue, which registering the key record
            # creates.
            await self._register(connection)
            await self._store.repeat(connection, Declaration(frames.Declare, None, what.exchange))
            if await self._store.repeat(connection, what):
                _log.warning(_RESTORED, **names)
        except TransportError:
            raise
        except (CipherMQError, OSError) as error:
            if self._failures.get(what) != str(error):
                _log.warning("a binding is missing, and is refused", **names, reason=str(error))
            self._failures[what] = str(error)
        else:
            self._failures.pop(what, None)

    async def _declare(self, connection: BrokerConnection, missing: Iterable[Declaration]) -> None:
        for what in missing:
            names = {"request": what.kind.TYPE.name, "name": what.queue or what.exchange}
            try:
                if await self._store.repeat(connection, what):
                    _log.warning("a queue or exchange was missing and is declared again", **names)
            except TransportError:
                raise
            except CipherMQError as error:
                _log.warning(
                    "a queue or exchange is missing, and can't be declared again",
                    **names,
                    reason=str(error),
                )


async def has_queue(connection: BrokerConnection, queue: str) -> bool:
    """Return whether the queue exists, and this client may see it."""
    return any(row.get("name") == queue for row in await _page(connection, "queues", queue, 0))


async def _rows(connection: BrokerConnection, what: str, prefix: str) -> list[dict[str, Any]]:
    """Return the rows of the name `prefix` in a listing, or all rows, up to a fixed limit.

    Anything beyond those rows counts as missing and is declared again, which is harmless.
    """
    rows: list[dict[str, Any]] = []
    for offset in range(0, MAX_DECLARATIONS, limits.MAX_LISTING):
        # The range is bounded, because a hostile broker could send pages forever.
        rows += (page := await _page(connection, what, prefix, offset))
        if len(page) < limits.MAX_LISTING:
            break
    return rows


async def _page(
    connection: BrokerConnection, what: str, prefix: str, offset: int
) -> list[dict[str, Any]]:
    try:
        page = await connection.request(
            frames.List, what=what, prefix=prefix, offset=offset, exact=bool(prefix)
        )
    except Refused:
        return []
    return [row for row in page if isinstance(row, dict)] if isinstance(page, list) else []

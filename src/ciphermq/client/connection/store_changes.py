"""Repeats a client's registration and declarations when the broker has lost its data.

The broker's HELLO carries a store id, which identifies the broker's stored data and changes when
that data is lost. When the id changes, the client registers its key record again and repeats its
declarations, before its senders and receivers get the connection. Whatever the broker can't accept
yet, such as a binding to another client's exchange, is retried in the background.

The client can't verify the id. So a change never makes the client forget anything that protects it,
such as the keys that it trusts, or the record versions, CRL numbers and audit trail hashes that it
has seen. A hostile broker that claims a loss only gets what the client has sent it before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from ciphermq._common.background import restarting
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import (
    CipherMQError,
    NotFound,
    Refused,
    TokenAway,
    TransportError,
    Unavailable,
)
from ciphermq.protocol.cmq2 import frames

MAX_DECLARATIONS: Final = 16_384  # limit
"""How many queues, exchanges, bindings and updates a client remembers, to declare them again if the
broker loses its data. Above this, the client forgets the oldest.
"""

_MAX_ID: Final = 64

_log = get_logger("client.connection")


class Declaration(NamedTuple):
    """Identifies a DECLARE, UPDATE or BIND request by its kind and the names that it applies to."""

    kind: type[frames.Request]
    queue: str | None = None
    exchange: str | None = None
    routing_key: str | None = None

    def has(self, names: dict[str, str]) -> bool:
        """Return whether each field in `names` has the value given there."""
        return all(getattr(self, member) == name for member, name in names.items())


_KEY_RECORD: Final = Declaration(frames.KeyPut)


class StoreChanges:
    """Remembers what a client has declared, and declares it again if the broker loses its data."""

    def __init__(
        self,
        register: Callable[[BrokerConnection], Awaitable[object]],
        current: Callable[[], BrokerConnection | None],
    ) -> None:
        """`register` registers the key record; `current` returns the client's connection."""
        self._register = register
        self._current = current
        self._store_id = ""
        self.has_registered = False
        """Whether this client has registered its key record."""
        self._made: dict[Declaration, dict[str, Any]] = {}
        """The arguments of each successful declaration, oldest first."""
        self._pending: dict[Declaration, None] = {}
        self._retrying: asyncio.Task[None] | None = None
        self._removing: list[dict[str, str]] = []
        """For each DELETE or UNBIND request in flight, the names of what it removes."""

    # --- what the client declares ---------------------------------------------------------------

    def declared(self, kind: type[frames.Request], **members: Any) -> None:
        """Remember a DECLARE, UPDATE or BIND that has succeeded."""
        if kind is frames.Declare:
            queue, exchange = (members.get(each, {}).get("name") for each in ("queue", "exchange"))
            what = Declaration(kind, queue, exchange)
        else:
            what = Declaration(kind, *map(members.get, ("queue", "exchange", "routing_key")))
        if kind is frames.Update and what in self._made:
            members["properties"] = self._made[what]["properties"] | members["properties"]
        self._made[what] = members
        if len(self._made) > MAX_DECLARATIONS:
            del self._made[next(iter(self._made))]

    @contextmanager
    def removing(self, **names: str) -> Iterator[None]:
        """Wrap a DELETE or UNBIND request, and forget the declarations that match `names`.

        The declarations stay remembered if the broker refuses the request, unless the refusal is
        `NotFound`.
        """
        stays = False
        self._removing.append(names)
        try:
            yield
        except Refused as error:
            stays = not isinstance(error, NotFound)
            raise
        finally:
            self._removing.remove(names)
            for what in [] if stays else list(self._made):
                if what.has(names):
                    del self._made[what]

    @property
    def made(self) -> list[Declaration]:
        """What the client has declared and not removed, oldest first."""
        return list(self._made)

    def wants(self, what: Declaration) -> bool:
        """Return whether the client has declared this, and has not begun to remove it."""
        return what in self._made and not any(map(what.has, self._removing))

    # --- a new connection -----------------------------------------------------------------------

    async def compare(self, connection: BrokerConnection) -> None:
        """Check whether the broker has lost its data. If so, repeat the client's declarations.

        The broker's HELLO on the new `connection` shows such a loss. Raises a `TransportError` if
        the connection fails.
        """
        hello = connection.hello
        former = self._store_id
        # The store id identifies the broker's data. Its part after a "+" changes when the broker
        # has lost only messages, which matters to an Outbox's relay. The broker still has the
        # declarations then, so we ignore that part.
        self._store_id = hello.store_id[:_MAX_ID].partition("+")[0] or former
        changed = former not in ("", self._store_id)
        if changed:
            _log.warning(
                "the broker has lost its data (its store id has changed): registering this "
                "client's key, and declaring again its queues, exchanges and bindings",
                before=former,
                now=self._store_id,
            )
            self._pending = dict.fromkeys(self._made)
        elif hello.awaits_records and not former:
            _log.warning("the broker has lost its data: registering again")
        if hello.awaits_records or (changed and self.has_registered):
            # The key record goes first, because registering it creates the client's inbox.
            self._pending = {_KEY_RECORD: None} | self._pending
        await self._repeat_pending(connection)
        if self._pending and (self._retrying is None or self._retrying.done()):
            self._retrying = asyncio.get_running_loop().create_task(
                restarting(self._retry), name="ciphermq declarations"
            )

    async def _retry(self) -> None:
        backoff = Backoff()
        while self._pending:
            await asyncio.sleep(backoff.next())
            if (connection := self._current()) is not None:
                with suppress(TransportError):
                    await self._repeat_pending(connection)

    async def _repeat_pending(self, connection: BrokerConnection) -> None:
        # Keep our own reference, because `self._pending` is replaced if the broker loses its data
        # again while we wait.
        pending = self._pending
        for what in list(pending):
            try:
                await self.repeat(connection, what)
            except Unavailable, TokenAway:
                continue
            except TransportError:
                raise
            except (CipherMQError, OSError) as error:
                _log.warning(
                    "the broker has lost its data, and something can't be declared again",
                    request=what.kind.TYPE.name,
                    name=what.queue or what.exchange or "",
                    reason=str(error),
                )
            pending.pop(what, None)

    async def repeat(self, connection: BrokerConnection, what: Declaration) -> bool:
        """Send a declaration to the broker again, and return True.

        Return False, and send nothing, if the client has since deleted or unbound what it declared.
        """
        if what is _KEY_RECORD:
            await self._register(connection)
        elif not self.wants(what):
            return False
        else:
            await connection.request(what.kind, **self._made[what])
        return True

    async def close(self) -> None:
        """Stop retrying."""
        if self._retrying is not None:
            self._retrying.cancel()
            await asyncio.gather(self._retrying, return_exceptions=True)

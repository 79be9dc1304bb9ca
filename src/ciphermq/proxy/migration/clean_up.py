"""Removes what a move has made at a broker for its own use, and names what it can't remove.

No step depends on another. In particular, the permissions that the move has granted to its user
are revoked even if an exchange or a temporary virtual host can't be deleted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator

from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration.aside import KEPT, LEFT, count_temporary
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.moved_queue import ASIDE, is_ours, temporary_name
from ciphermq.proxy.migration.record import MoveRecord, Side


def describe_permissions(side: Side, vhost: str) -> str:
    """Name the permissions that a move has granted to its user at `side`."""
    return f"the permissions of user {side.user!r} in vhost {vhost!r} at {side}"


class MoveCleanUp:
    """The clean-up after one run of a move. No method raises a broker's error."""

    def __init__(
        self, record: MoveRecord, grant_access: Callable[[MoveEnd], Awaitable[None]]
    ) -> None:
        """Prepare the clean-up. `grant_access` grants the move's user permissions in the vhost if
        it has none, and notes that in `record`.
        """
        self._record = record
        self._grant_access = grant_access
        self.leftovers: list[str] = []
        """A description of each thing that could not be removed, with the reason."""

    async def remove_all(self, broker: MoveEnd) -> None:
        """Delete the move's exchanges and empty virtual hosts, and revoke its permissions."""
        await self._remove_exchanges(broker)
        for prefix in (ASIDE, LEFT, KEPT):
            await self._remove_vhost(broker, prefix)
        await self.revoke(broker)

    async def revoke(self, broker: MoveEnd) -> None:
        """Revoke the permissions that the move has granted, or else keep them in its record."""
        vhost = self._record.vhost
        if broker.api.url in self._record.granted:
            with self._removing(describe_permissions(broker.side, vhost)):
                await broker.api.ask("DELETE", "permissions", vhost, broker.side.user)
                self._record.granted.discard(broker.api.url)

    def abandon(self, broker: MoveEnd) -> None:
        """Name what stays at a broker that is gone, without waiting for each request to fail."""
        left = [f"any exchanges and vhosts that the move has made at {broker}"]
        if broker.api.url in self._record.granted:
            left.append(describe_permissions(broker.side, self._record.vhost))
        self.leftovers += [f"{each}: the broker can't be reached" for each in left]

    async def _remove_exchanges(self, broker: MoveEnd) -> None:
        vhost = self._record.vhost
        # If the API stops answering, each further request would wait for its whole timeout. So an
        # unreachable API ends the loop, whereas a refusal concerns only one exchange.
        with self._removing(f"any exchanges named {ASIDE}… in vhost {vhost!r} at {broker}"):
            listed = await broker.api.ask("GET", "exchanges", vhost, columns="name") or []
            names = [each["name"] for each in listed if is_ours(each["name"])]
            if names:
                # An earlier clean-up may have revoked the permissions that a deletion needs.
                await self._grant_access(broker)
            for name in names:
                with self._removing(f"exchange {name!r} in vhost {vhost!r} at {broker}", MoveError):
                    await broker.api.ask("DELETE", "exchanges", vhost, name)

    async def _remove_vhost(self, broker: MoveEnd, prefix: str) -> None:
        name = temporary_name(prefix, self._record.vhost)
        with self._removing(f"vhost {name!r} at {broker}, if it exists"):
            counts = await count_temporary(broker, prefix, self._record.vhost)
            if not counts:
                await broker.api.ask("DELETE", "vhosts", name)
            elif prefix != LEFT:  # refused messages have their own report and exit status
                held = sum(counts.values())
                self.leftovers.append(f"vhost {name!r} at {broker}: it has {held:,} messages")

    @contextlib.contextmanager
    def _removing(self, what: str, failure: type[CipherMQError] = CipherMQError) -> Iterator[None]:
        try:
            yield
        except failure as error:
            self.leftovers.append(f"{what}: {error}")

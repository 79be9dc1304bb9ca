"""Checks a batch's verified sender and route against those that the receiver accepts."""

from __future__ import annotations

from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.fetch_cache import FetchCache
from ciphermq.client.context import ClientContext
from ciphermq.client.peer_keys.records import group_record
from ciphermq.client.receiving.opening.acceptance import Acceptance
from ciphermq.errors import CipherMQError, ReceiverFault, SenderNotAllowed
from ciphermq.protocol.envelope import Header

_MEMBERS_CACHED: Final = 10.0
"""How many seconds a group's members are cached. A removed member's messages are still accepted for
this long after an honest broker has the new record.
"""

_log = get_logger("client")


class SenderGate:
    """Decides for one client's receivers whether a batch's sender and route are accepted."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._members = FetchCache(self._fetch_members, _MEMBERS_CACHED)
        self._unavailable: set[str] = set()
        """Groups whose record could not be fetched at the last attempt."""

    async def admits(self, header: Header, queue: str, acceptance: Acceptance) -> bool:
        """Return True if the receiver accepts the batch from `queue`.

        Return False if the batch must be requeued, because its sender may be in an accepted group
        whose list of members is unavailable.

        Raises:
            RouteNotAllowed, SenderNotAllowed: The batch is refused.
            ReceiverFault: This machine can't verify a group's record.
        """
        acceptance.check_route(header, queue)
        return acceptance.accepts_client(header.sender) or await self._is_member(
            header.sender, acceptance.groups
        )

    async def _is_member(self, sender: str, groups: tuple[str, ...]) -> bool:
        if any(sender in (self._members.get(group) or ()) for group in groups):
            return True
        # The sender may have been added a moment ago, so fetch the records again before refusing
        # it.
        for group in groups:
            if sender in await self._members.fetch(group):
                return True
        if self._unavailable.intersection(groups):
            return False
        raise SenderNotAllowed(
            f"{sender!r} is not among this receiver's senders: add it to `senders` (--from), and "
            "redrive the dead letter"
        )

    async def _fetch_members(self, group: str) -> frozenset[str]:
        try:
            record = await group_record(self._context, group, retry=False)
        except ReceiverFault:
            raise
        except CipherMQError as error:
            if group not in self._unavailable:
                _log.warning(
                    "messages are requeued until the record of a group of senders is available",
                    group=group,
                    reason=str(error),
                )
            self._unavailable.add(group)
            return frozenset()
        self._unavailable.discard(group)
        return frozenset(record.clients)

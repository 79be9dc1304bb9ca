"""Keeps a group's owner from sealing to a key that it has itself replaced.

The owner stores each record before it sends it to the broker, see `group_log`. If a removal then
fails, or the process is killed, the broker goes on serving the previous record, whose key the
removed member has. The trust file may not know the newer version, because a kill, a full disk or a
wrong clock can keep the owner from verifying and noting it. So we compare with the stored record.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ciphermq._common.process.threads import in_thread
from ciphermq.client.context import ClientContext
from ciphermq.client.group_log import GroupLog
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto import group_records
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.errors import CipherMQError
from ciphermq.protocol import grouprecord


async def with_current_key(
    context: ClientContext, fetch: Callable[[], Awaitable[VerifiedGroup]]
) -> VerifiedGroup:
    """Return the group's record from `fetch`, unless this identity has replaced that record's key.

    In that case, wait for a change that is under way, and fetch again. Raises `KeyRecordRolledBack`
    if the broker then still serves the replaced key.
    """
    awaited = 0
    while True:
        found = await fetch()
        if found.owner != context.name:
            return found
        if not (version := await in_thread(_replacing_version, context.identity, found)):
            return found
        if version == awaited:
            group_records.check_version(found, version)
        awaited = version
        # A client that has just connected resends the record by itself.
        await context.maintenance.started(context.timeouts.request)
        async with GroupLog(context.identity).locked(context.timeouts.send):
            pass


def _replacing_version(identity: Identity, found: VerifiedGroup) -> int:
    """Return the version of the stored record if that is newer and has another key, or else 0."""
    try:
        data = identity.groups.read(found.group)
        own = None if data is None else grouprecord.parse(data).record
    except (CipherMQError, OSError):
        return 0  # the group's renewal reports the damage, and the trust file still applies
    if own is None or own.version <= found.version or own.public_key == found.public_key:
        return 0
    return own.version

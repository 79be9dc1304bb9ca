"""Keeps a group's owner from sealing to a key that one of its own unfinished changes has replaced.

The owner stores each record before it sends it to the broker, see `group_log`. If a removal then
fails, or the process is killed, the broker goes on serving the previous record, whose key the
removed member has. The trust file may not know the newer version, because a kill, a full disk or a
wrong clock can keep the owner from verifying and noting it. So we compare with the stored record.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ciphermq._common.hints import shell_words
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.context import ClientContext
from ciphermq.client.group_log import GroupLog
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.errors import CipherMQError, IdentityError, KeyRecordRolledBack
from ciphermq.protocol import grouprecord

_log = get_logger("client")


async def with_current_key(
    context: ClientContext, fetch: Callable[[], Awaitable[VerifiedGroup]]
) -> VerifiedGroup:
    """Return the group's record from `fetch`, unless this identity has replaced that record's key.

    In that case, wait for a change that is under way, and fetch again. Raises `KeyRecordRolledBack`
    if the broker then still serves the replaced key, and `IdentityError` if an unreadable file
    leaves that in doubt.
    """
    waited_for = 0
    while True:
        found = await fetch()
        if found.owner != context.name:
            return found
        if not (version := await in_thread(_replacing_version, context.identity, found)):
            return found
        if version == waited_for:
            raise KeyRecordRolledBack(
                f"this identity has replaced the key of the group {found.group!r} in version "
                f"{version}, but the broker sent version {found.version}, which lacks that change: "
                f"it was not used. Run `ciphermq groups renew {shell_words(found.group)}`"
            )
        waited_for = version
        # A client that has just connected resends the record by itself.
        await context.maintenance.started(context.timeouts.request)
        await GroupLog(context.identity).wait_for_new_key(found.group, context.timeouts.request)


def remaining_members(identity: Identity, found: VerifiedGroup) -> tuple[str, ...]:
    """Return the members of `found`, without those that an unfinished change has removed."""
    is_own = found.owner == identity.name
    state = GroupLog(identity).readable_state(found.group) if is_own else None
    removed = {*state.removed} if state is not None and state.new_key else set()
    return tuple(client for client in found.clients if client not in removed)


def _replacing_version(identity: Identity, found: VerifiedGroup) -> int:
    """Return the version in which this identity has replaced the key of `found`, or else 0."""
    try:
        data = identity.groups.read(found.group)
        own = None if data is None else grouprecord.parse(data).record
    except (CipherMQError, OSError) as error:
        _require_confirmed_key(identity, found.group, error)
        return 0
    state = GroupLog(identity).readable_state(found.group)
    if state and state.is_new_key_lost(own) and not {*state.removed}.isdisjoint(found.clients):
        return state.signed
    if own is None or own.public_key == found.public_key:
        return 0
    if own.version > found.version:
        return own.version
    if {*found.clients} <= {*own.clients}:
        return 0
    # Another copy of the identity knows nothing of an unconfirmed removal, and may have renewed the
    # previous record since. That record has a higher version, but still lists the removed member.
    # Only the state tells that from a new member, so a damaged state must fail the send.
    _, state = GroupLog(identity).read(found.group)
    removed = {*state.removed} - {*own.clients} if state.new_key else set()
    return 0 if removed.isdisjoint(found.clients) else own.version


def _require_confirmed_key(identity: Identity, group: str, error: Exception) -> None:
    """Raise unless the group's state shows that the broker has confirmed each new key.

    `error` says why the group's stored record can't be read.
    """
    path = identity.groups.path(group)
    state = GroupLog(identity).readable_state(group)
    if state is None or state.new_key:
        raise IdentityError(
            f"nothing can be sent to the group {group!r}, because this identity may have replaced "
            f"the group's key, and its record {path} can't be read: {error}"
        ) from error
    _log.warning(
        "the stored record of a group can't be read: the group can't be changed or renewed here "
        "until the file is repaired",
        path=str(path),
        reason=str(error),
    )

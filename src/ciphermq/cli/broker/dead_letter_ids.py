"""Finds dead letters by the ids that an Outbox has given to its messages.

Such a message has two ids. The *broker id* is the one under which the broker stores it. The
Outbox's own id is encrypted with the message, so only the receiver's identity can read it, by
opening the dead letter. A message that was sent several times can have several dead letters, each
with a different broker id and the same Outbox id.
"""

from __future__ import annotations

import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ciphermq._common.hints import shell_words
from ciphermq.cli.broker.peek import read_batches
from ciphermq.errors import AccessRefused, NotFound, ReceiverFault, Unavailable, UsageError

if TYPE_CHECKING:
    from ciphermq.client.client import Client


async def add_message_ids(client: Client, dead: str, rows: list[dict[str, Any]]) -> None:
    """Add the ids that the sender knows, as `ids`, to each listed batch that `client` can open.

    `rows` are the result of `read_batches`. Missing rights or keys are no error, because a listing
    must work without them.
    """
    with suppress(AccessRefused, Unavailable, ReceiverFault):
        await _open_rows(client, dead, rows)


async def for_each_copy[T](
    client: Client, dead: str, wanted: str, act: Callable[[str], Awaitable[T]]
) -> list[T]:
    """Call `act` with the broker's id of each dead letter that `wanted` names; return the results.

    `wanted` is either the broker's id of a dead letter, or the id that an Outbox gave the message.

    Raises `NotFound` if there is no such dead letter, and `UsageError` if `wanted` names the dead
    letters of several senders.
    """
    await _check_no_decoy(client, dead, wanted)
    try:
        return [await act(wanted)]
    except NotFound as error:
        not_found = error
    results = []
    for broker_id in await _find_copies(client, dead, wanted, not_found):
        try:
            results.append(await act(broker_id))
        except NotFound as error:  # this dead letter is gone by now, or its queue is
            not_found = error
    if not results:
        raise not_found
    return results


async def _check_no_decoy(client: Client, dead: str, wanted: str) -> None:
    """Raise `UsageError` if `wanted` could name the dead letters of two different senders.

    `wanted` may be the id that an Outbox gave to a message, or the id under which the broker stores
    a message. Senders choose both kinds of id. So a client that knows another sender's Outbox id
    can publish a decoy with that value as its broker id. The command would then act on the decoy,
    and leave the real dead letter.
    """
    from ciphermq.deployment import ADMINISTRATOR

    # Finding a decoy requires decrypting the dead letters, which the administrator normally can't
    # do. So skip the search for the administrator.
    if client.name == ADMINISTRATOR:
        return
    try:
        message_id = str(uuid.UUID(wanted.strip()))
        rows, _ = await read_batches(client, dead, None, 0)
    # If `wanted` is no UUID or the dead letters can't be listed, don't look for a decoy. The user
    # must still be able to act on a dead letter by the id under which the broker stores it. If the
    # queue or the broker is really unavailable, that action reports the error.
    except ValueError, AccessRefused, NotFound, Unavailable:
        return
    senders = {row["sender"] for row in rows if message_id in row.get("broker_ids", ())}
    if not senders:
        return
    others = [row for row in rows if senders != {row["sender"]}]
    await add_message_ids(client, dead, others)
    if hidden := [copy for copy in _copies_of(message_id, others) if copy[0] != message_id]:
        raise _ambiguous(message_id, hidden + [(message_id, name) for name in sorted(senders)])


def _copies_of(message_id: str, rows: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Return the broker id and the sender of each opened dead letter that has this id."""
    return [
        (broker_id, row["sender"])
        for row in rows
        if "ids" in row
        for broker_id, own_id in zip(row["broker_ids"], row["ids"], strict=True)
        if own_id == message_id
    ]


def _ambiguous(message_id: str, copies: list[tuple[str, str]]) -> UsageError:
    named = ", ".join(f"{broker_id} from {sender}" for broker_id, sender in copies)
    return UsageError(f"several senders have used {message_id}. Give a broker id: {named}")


async def _find_copies(client: Client, dead: str, wanted: str, not_found: NotFound) -> list[str]:
    message_id = str(uuid.UUID(wanted.strip()))
    try:
        rows, _ = await read_batches(client, dead, None, 0)
    # The client may be allowed to act on dead letters but not to list them. Without the list, an
    # Outbox's id can't be looked up. So raise the error that the broker gave when `wanted` was
    # tried as one of its own ids.
    except AccessRefused:
        raise not_found from None
    await _open_rows(client, dead, rows)
    copies = _copies_of(message_id, rows)
    # Senders choose their own ids, so several senders' dead letters can have the same id. Refuse to
    # guess which of them the user means.
    if len({sender for _, sender in copies}) > 1:
        raise _ambiguous(message_id, copies)
    unread = [row for row in rows if row["dead"] and not _may_open(client, row)]
    if not copies and unread:
        from ciphermq.protocol.ids import group_owner

        receiver = unread[0]["receivers"][0]
        reader = shell_words(group_owner(receiver) or receiver)
        raise NotFound(
            f"{not_found}. If an Outbox has printed this id, repeat the command with "
            f"--identity {reader}"
        )
    if not copies and any(row["dead"] and "ids" not in row for row in rows):
        raise NotFound(
            f"no dead letter that {client.name!r} can read has the id {message_id}. Others in "
            f"{dead!r} can't be read now. If a receiver holds one, try again later. If its key is "
            f"lost, name it by its id in `ciphermq dead list {shell_words(dead)}`"
        )
    if not copies and any("ids" in row for row in rows):
        raise NotFound(f"no dead letter with the id {message_id} waits in {dead!r}")
    return [broker_id for broker_id, _ in copies]


async def _open_rows(client: Client, dead: str, rows: list[dict[str, Any]]) -> None:
    from ciphermq.client.dead_letters import MessageIdReader

    reader = MessageIdReader(client._context, dead)  # noqa: SLF001
    for row in rows:
        if _may_open(client, row) and (found := await reader.read(row.get("broker_ids", []))):
            row["ids"] = found


def _may_open(client: Client, row: dict[str, Any]) -> bool:
    from ciphermq.deployment import ADMINISTRATOR
    from ciphermq.protocol.ids import group_owner

    # A batch may be addressed to a group, whose members we don't know here. So treat every client
    # as a possible member, except the administrator, who rarely is one.
    may_be_member = client.name != ADMINISTRATOR
    return any(
        client.name in (receiver, group_owner(receiver))
        or (may_be_member and group_owner(receiver) is not None)
        for receiver in row["receivers"]
    )

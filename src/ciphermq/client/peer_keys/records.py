"""Fetches the records of clients and groups from the broker, and has them verified.

The broker may be hostile. `ciphermq.crypto.key_records` and `ciphermq.crypto.group_records` verify
what it sends, and `ciphermq.identity.trust` remembers it across runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256

from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.process.threads import in_thread
from ciphermq.client.context import ClientContext
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.errors import (
    ClockWrong,
    KeyRecordRolledBack,
    NotFound,
    RevocationListStale,
    UnknownReceiver,
)
from ciphermq.identity import replaced_keys
from ciphermq.protocol.cmq2 import frames


async def client_record(
    context: ClientContext, client: str, *, retry: bool = True, awaited: bool = False
) -> VerifiedRecord:
    """Fetch and verify the newest key record of `client`, and store its version as seen.

    With `retry`, repeat the request while the broker answers `Unavailable`, up to the client's
    `send_timeout`.

    `awaited` says that a message is to be sealed to the key. A record that the broker has lost then
    raises `Unavailable` instead of `UnknownReceiver`, and a copy of an identity whose certificate
    key has been replaced gets its own record (see `replaced_keys.accept_for_sealing`).

    Raises `Unavailable`, `UnknownReceiver` or another `KeyRecordError`; `WaitTimeout` without a
    connection.
    """
    unknown = (
        f"no client {client!r} has registered a key: check the name, or start that receiver once "
        "(`ciphermq run` or `ciphermq receive` there, or `ciphermq keys renew`). To send to a "
        f"queue of that name, name the client or group that reads it, with queue={client!r} "
        "(`--queue`)"
    )
    identity = context.identity
    accept = partial(replaced_keys.accept_for_sealing, identity) if awaited else identity.accept
    fetch = partial(
        _fetch,
        context,
        client,
        unknown,
        lambda record: accept(record, client, now_ms()),
        retry=retry,
        awaited=awaited,
    )
    return await refetching(context, client, fetch)


async def group_record(
    context: ClientContext,
    group: str,
    *,
    ended: bool = False,
    retry: bool = True,
    awaited: bool = False,
    revoked_ms: int = 0,
    copies: dict[str, bytes] | None = None,
) -> VerifiedGroup:
    """Fetch and verify the newest record of `group`, as `client_record` does for a client.

    With `ended`, an expired record is accepted too. `revoked_ms` is passed to the broker: see
    `frames.KeyGet`.

    `copies` caches the last record of each group, so that the broker need not resend an unchanged
    record.
    """
    owner = group.partition("/")[0]
    unknown = (
        f"there is no group {group!r}: {owner!r} can make it with "
        f"`ciphermq groups create {shell_words(group)}`"
    )
    accept = partial(context.identity.accept_group, ended=ended)
    fetch = partial(
        _fetch,
        context,
        group,
        unknown,
        lambda record: accept(record, group, now_ms()),
        retry=retry,
        awaited=awaited,
        revoked_ms=revoked_ms,
        copies=copies,
    )
    return await refetching(context, group, fetch)


async def refetching[T](context: ClientContext, name: str, fetch: Callable[[], Awaitable[T]]) -> T:
    """Call `fetch`, which fetches and verifies the record of `name`, and retry after a race.

    A record that is older than one seen before normally means a rollback attack. But another task
    or process of this identity may accept a newer record while the broker's answer is on its way.
    So an older record proves a rollback only if the newer one was known before the request.
    """
    known_before = None
    while True:
        try:
            return await fetch()
        except KeyRecordRolledBack:
            known = await in_thread(context.identity.trust.known, name)
            if known is None or known.version == known_before:
                raise
            known_before = known.version


async def _fetch[T](
    context: ClientContext,
    name: str,
    unknown: str,
    accept: Callable[[bytes], T],
    *,
    retry: bool,
    awaited: bool,
    revoked_ms: int = 0,
    copies: dict[str, bytes] | None = None,
) -> T:
    copy = copies.get(name, b"") if copies else b""
    try:
        record = await context.request(
            frames.KeyGet,
            again=True,
            retry=retry,
            limit=context.timeouts.send,
            client=name,
            awaited=awaited,
            revoked_ms=revoked_ms,
            known=sha256(copy).digest() if copy else b"",
        )
    except NotFound as error:
        raise UnknownReceiver(unknown) from error
    if copies is not None:
        # An empty answer means that our copy is current. The copy is verified like any answer.
        record = copies[name] = record or copy
    # `accept` runs in a thread, because it takes a lock, and reads and may write the trust file.
    try:
        return await in_thread(accept, record)
    except RevocationListStale, ClockWrong:
        # Our CRL has expired or is dated in the future. The broker may have a valid one.
        if not await context.crls.fetch():
            raise
        return await in_thread(accept, record)

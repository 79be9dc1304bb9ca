"""Deletes the Inbox's old entries in the background, for a service with `remember`.

The Inboxes that the handlers use don't know the `remember` setting. A prune stores its cut-off time
in the database before it deletes anything, and every Inbox refuses messages older than that time.
So all replicas refuse the same messages, whatever their own setting or release.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common import arguments, clock
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.receiving.inbox_base import STORE_PRUNE
from ciphermq.client.sending.outgoing import due_ms
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.service.database import ServiceDatabase

_PAUSE: Final = 0.25
"""The shortest pause between two steps of a prune, in seconds. It gives a writer that waits for
SQLite's lock the chance to get it. Such a writer retries only every 0.1 s.
"""
_RETRY: Final = 60.0

_log = get_logger("client")


def within_remember(options: SendOptions, name: str, remember: float | None) -> SendOptions:
    """Raise `UsageError` if the service `name` sends itself a message with a delay of `remember`
    seconds or more. Otherwise return the options.

    The service's Inbox may refuse a message that is older than `remember`. We can't check this for
    other receivers, because a sender doesn't know their `remember`.
    """
    if remember is None:
        return options
    now_ms = clock.now_ms()
    wait = (due_ms(now_ms, options.delay, options.at) - now_ms) / 1000
    if wait < remember:
        return options
    receivers = arguments.names("to", options.to)
    if name in receivers:
        raise UsageError(
            f"the message would become a dead letter: it is delayed by {wait:.0f} s, and {name} "
            f"remembers messages for {remember:.0f} s. Make `remember` longer than any delay"
        )
    return options._replace(to=receivers)  # `to` may be an iterator, which the check has consumed


async def keep_pruning(database: ServiceDatabase, remember: float) -> None:
    """Delete the Inbox's entries that are older than `remember`, at once and then hourly, until
    cancelled. After a failure, the service goes on and the prune is retried later.
    """
    remember = min(remember, clock.source.time())  # infinity can't be stored in a column
    outage = OutageLog(_log, "the service prunes its Inbox again")
    while True:
        try:
            await _prune(database, remember)
        except CipherMQError as error:
            outage.warning(
                "the service can't prune its Inbox's old entries, and tries again later",
                reason=str(error),
            )
            await asyncio.sleep(_RETRY)
        else:
            outage.end()
            await asyncio.sleep(STORE_PRUNE)


async def _prune(database: ServiceDatabase, remember: float) -> None:
    deleted = 0
    began = clock.source.monotonic()
    async for count in database.prune_inbox(remember):
        deleted += count
        # Pause at least as long as the step took, so handlers get half of the time on a slow disk.
        await asyncio.sleep(max(_PAUSE, clock.source.monotonic() - began))
        began = clock.source.monotonic()
    if deleted:
        _log.info("the service has pruned its inbox", entries=deleted)

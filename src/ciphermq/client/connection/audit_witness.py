"""Records the state of the broker's audit trail at the client, so that tampering is detected.

The trail is a hash chain. Its *head* is the position and hash of its newest entry, and the broker
reports the head in its HELLO and on request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from ciphermq._common.clock import now_ms
from ciphermq._common.process.process_mark import PerProcess
from ciphermq._common.process.threads import in_thread
from ciphermq._common.task_set import TaskSet
from ciphermq._common.telemetry import get_logger
from ciphermq.audit.entries import TrailHead
from ciphermq.audit.heads import keep_head
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import AuditError, CipherMQError
from ciphermq.protocol.cmq2 import frames

_log = get_logger("client")


class AuditWitness:
    """Stores the latest hashes (heads) of the broker's audit trail in the file at `path`.

    It warns if a new head contradicts the newest stored one.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._saving = PerProcess(TaskSet)
        """The running tasks. A task that was inherited through a fork waits for a thread of the
        parent process, and would never finish.
        """

    def note_hello(self, connection: BrokerConnection, asked_ms: int) -> None:
        """Store the audit trail's latest hash from a new connection's HELLO, in the background.

        `asked_ms` is a time from before the connection was opened.
        """
        head = connection.hello.audit_head
        if head is not None:
            self._saving.get().start(self._save(head, connection.url, asked_ms))

    async def refresh(self, connection: BrokerConnection) -> None:
        """Fetch the latest hash of the broker's audit trail, and store it.

        Errors of the request are raised.
        """
        if connection.hello.audit_head is not None:
            asked_ms = now_ms()
            found = await connection.request(frames.AuditHead)
            with suppress(msgspec.ValidationError):
                await self._save(msgspec.convert(found, TrailHead), connection.url, asked_ms)

    async def close(self) -> None:
        """Wait until the background tasks of `note_hello` have finished writing."""
        await asyncio.gather(*self._saving.get(), return_exceptions=True)

    async def _save(self, head: TrailHead, url: str, asked_ms: int) -> None:
        """Store the audit trail's latest hash, `head`, under the server's `url`.

        `url` must name a single server, because each server has its own trail.
        """
        try:
            wrong = await in_thread(keep_head, self._path, head, url, now_ms(), asked_ms=asked_ms)
        except (CipherMQError, OSError) as error:
            # A read-only directory is the operator's choice, so it gets no warning. A damaged file
            # does.
            log = _log.warning if isinstance(error, AuditError) else _log.info
            log("the head of the broker's audit trail could not be stored", reason=str(error))
            return
        if wrong:
            _log.warning("the broker's audit trail was changed", broker=url, reason=wrong)

"""The work of ``ciphermq send --whole --outbox``: sends each document once.

A document is known by its destination, headers and content, together with one of its *places*. The
places are those by which `input_search` finds a moved file. Each has an entry in the `SentIndex`,
so that a rerun costs a few look-ups, however many documents were sent before.

A small document is added to the Outbox in the transaction that makes its entries. A large one is
sent directly, and its entries hold the ids of its upload until the broker has confirmed it. A rerun
after a crash uses the same ids, by which the broker and an Inbox deduplicate the message.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from ciphermq._common.process.threads import in_daemon_thread
from ciphermq.cli.common.output import printable
from ciphermq.cli.messages.input import STANDARD_INPUT, Input
from ciphermq.cli.messages.input_position import take_whole_inputs, whole_fingerprint
from ciphermq.cli.messages.input_search import SentInput, relative_path
from ciphermq.cli.messages.large_document import LargeDocument
from ciphermq.cli.messages.lines import READ_SIZE, warn_of_encoding
from ciphermq.cli.messages.outbox_run import OutboxRun
from ciphermq.cli.messages.send_run import warn
from ciphermq.cli.messages.sent_index import SentIndex
from ciphermq.client.outbox.options import LARGEST_ROW
from ciphermq.client.payloads.record import UploadRecord
from ciphermq.client.sending.outgoing import due_ms, expiry_ms, outgoing_message
from ciphermq.client.sending.sender import send_recorded
from ciphermq.errors import BatchTooLarge, UsageError
from ciphermq.protocol.body import encoded_size
from ciphermq.protocol.message import OutgoingMessage

UploadIds = tuple[int, int, str]
"""An unfinished upload's payload id, its size of chunks, and its manifest's batch id or no text."""


class _DocumentEntry(NamedTuple):
    """The value of a document's entries."""

    path: str
    """Where the document was last met."""
    upload: UploadIds | None = None


class _DocumentUpload(UploadRecord):
    """The record of a large document's upload, which is stored in the document's entries."""

    lasts = True

    def __init__(self, stored: UploadIds | None, store: Callable[[UploadIds], None]) -> None:
        super().__init__()
        self._store = store
        if stored is not None:
            self.resumed = True
            self.payload, self.piece_size = stored[:2]
            self.batch_id = bytes.fromhex(stored[2])
        self.note_manifest(self.batch_id)

    def note_manifest(self, batch_id: bytes) -> None:
        """See `UploadRecord`."""
        super().note_manifest(batch_id)
        self._store((self.payload, self.piece_size, batch_id.hex()))


class DocumentRun(OutboxRun):
    """Sends each of the plan's files as one message, unless an earlier run has sent it."""

    _index: SentIndex

    @property
    def _folder(self) -> Path:
        """The Outbox's directory."""
        return self._outbox.path.resolve().parent

    async def _add_input(self) -> None:
        self._index = SentIndex(self._outbox)
        with self._outbox.transaction() as database:
            for destination, file, fingerprint in take_whole_inputs(database):
                self._remember(database, [destination, fingerprint], file)
        for name in self._plan.files:
            with closing(Input(name)) as source:
                head = await self._read_head(source)
                # With an empty folder, `xargs` and `nullglob` name no file. The command then reads
                # cron's empty standard input, which is not meant as a message.
                if name == STANDARD_INPUT and not head and not self._plan.headers:
                    print("ciphermq: standard input is empty, and is not sent", file=sys.stderr)
                    continue
                if not await self._send_document(source, head):
                    said = f"ciphermq: {_title(source)} was sent before, and is not sent again"
                    print(said, file=sys.stderr)
            self.total += 1
        await self._index.tidy(self._client)

    async def _read_head(self, source: Input) -> bytes:
        return await self._read_unless_relay_fails(source.reading(lambda: _read_head(source)))

    async def _send_document(self, source: Input, head: bytes) -> bool:
        """Add the document to the Outbox, or send a large one. Return False if it was sent."""
        plan = self._plan
        warn_of_encoding(head)
        message = outgoing_message(head, plan.headers, plan.content_type)
        try:
            encoded_size(message, LARGEST_ROW)
        except BatchTooLarge:
            return await self._send_large(source, message)
        content = self._content(sha256(head).hexdigest())
        file = self._describe(source, len(head))
        with self._outbox.transaction() as database:
            is_known = self._find(database, content, file) or self._take_older(database, head, file)
            if not is_known:
                self._outbox.add_many([message], **plan.outbox_options)
            self._remember(database, content, file)
        await self._limit_backlog(0 if is_known else len(head))
        return not is_known

    async def _send_large(self, source: Input, head: OutgoingMessage) -> bool:
        """Send a document whose beginning is the payload of `head`. Return False if it was sent."""
        plan = self._plan
        with ExitStack() as stack:
            document = LargeDocument(source, self._folder, stack)
            await in_daemon_thread(lambda: document.read_through(head.payload))
            content = self._content(document.digest)
            file = self._describe(source, document.size or 0)

            def store(upload: UploadIds | None) -> None:
                with self._outbox.transaction() as database:
                    self._remember(database, content, file, upload)

            with self._outbox.transaction() as database:
                known = self._find(database, content, file)
            is_due = known is None or known.upload is not None
            if is_due:
                await self._wait_until_confirmed()  # the earlier documents go first
                message = outgoing_message(b"", plan.headers, plan.content_type)
                expires = expiry_ms(message.sent_ms, plan.ttl)
                due = due_ms(message.sent_ms, plan.delay, plan.at, expires)
                record = _DocumentUpload(None if known is None else known.upload, store)
                sender = plan.sender(self._client)
                try:
                    await send_recorded(sender, document, message, record, self._advance, due)
                except UsageError:
                    # If the document has changed, the broker may have chunks of the other content.
                    # So a later run that meets the first content again must begin a new upload.
                    if not record.batch_id:
                        _DocumentUpload(None, store)
                    raise
                self.confirmed += 1
                warn(
                    f"{_title(source)} has more than 1 MiB, so the Outbox keeps no copy and gets "
                    "no receipt. Keep the document until you know that it has arrived: a service "
                    "refuses it unless its handler has a larger `max_size`"
                )
            store(None)
        return is_due

    # --- entries ----------------------------------------------------------------------------

    def _content(self, digest: str) -> list[object]:
        """Return all that identifies a document, except its place."""
        plan = self._plan
        return [plan.destination, sorted(plan.headers.items()), plan.content_type, digest]

    def _describe(self, source: Input, size: int) -> SentInput:
        if not source.is_named_file:  # a pipe's name can change with each run
            return SentInput(STANDARD_INPUT, size, None, None, None)
        status, relative = source.status(), relative_path(self._folder, source.name)
        return SentInput(source.name, size, relative, status.st_ino, status.st_mtime_ns)

    def _find(
        self, database: sqlite3.Connection, content: list[object], file: SentInput
    ) -> _DocumentEntry | None:
        for place in _places(file):
            if (value := self._index.get(database, [content, place])) is not None:
                entry = _DocumentEntry(*value)
                if place[0] in ("path", "relative") or not _is_copy(file, entry.path):
                    return entry
        return None

    def _take_older(self, database: sqlite3.Connection, payload: bytes, file: SentInput) -> bool:
        """Return whether a release up to 2.2.0 has sent this document, and delete those entries.

        Those releases stored no headers. So the entries stand only for the next run's headers.
        """
        *digests, checksum = whole_fingerprint(payload)
        for fingerprint in ([*digests, checksum], [*digests, None]):
            content: list[object] = [self._plan.destination, fingerprint]
            if self._find(database, content, file):
                for place in _places(file):
                    self._index.delete(database, [content, place])
                return True
        return False

    def _remember(
        self,
        database: sqlite3.Connection,
        content: list[object],
        file: SentInput,
        upload: UploadIds | None = None,
    ) -> None:
        for place in _places(file):
            self._index.put(database, [content, place], _DocumentEntry(file.path, upload))


def _places(file: SentInput) -> list[list[object]]:
    """Return the properties by which a file is recognised. Each kind of move keeps one of them."""
    if file.relative_path is None:
        return [["path", file.path]]
    return [
        ["path", file.path],
        ["relative", file.relative_path.hex()],
        ["inode", file.inode, file.modified_ns],
        ["name", Path(file.path).name, file.modified_ns],
    ]


def _is_copy(file: SentInput, former: str) -> bool:
    """Return whether the path `former` still has a file like `file`, which then hasn't moved."""
    with suppress(OSError):
        status = os.stat(former)  # noqa: PTH116
        return (status.st_size, status.st_mtime_ns) == (file.offset, file.modified_ns)
    return False


def _read_head(source: Input) -> bytes:
    """Return all of a small document, or the beginning of a large one."""
    head = bytearray()
    while len(head) <= LARGEST_ROW and (chunk := source.read1(READ_SIZE)):
        head += chunk
    return bytes(head)


def _title(source: Input) -> str:
    return printable(source.name) if source.is_named_file else "this input"

"""Refuses a journal with messages of an extension that is not installed.

The replay would refuse such messages too, but only after it has changed the files on disk that
cache the waiting batches. This check reads the same records first and writes nothing. It runs only
if the extension is missing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ciphermq._common.decoding import UNDECODABLE
from ciphermq.server.broker.checkpoint import unpack_batches
from ciphermq.server.broker.message_kinds import foreign_kind, has_foreign_kind, is_foreign
from ciphermq.server.broker.records import RecordKind, decode_batch, decode_copy
from ciphermq.server.engine.embedded.checkpoints import Checkpoint
from ciphermq.server.journal import Files
from ciphermq.server.journal.scan import walk


def check_extensions(files: Files, directory: Path, checkpoint: Checkpoint | None) -> None:
    """Raise `NotInstalled` if a start from `checkpoint` needs a missing extension."""
    if not has_foreign_kind() and any(map(is_foreign, _batch_ids(files, directory, checkpoint))):
        foreign_kind(f"a message in the journal {directory}")


def _batch_ids(files: Files, directory: Path, checkpoint: Checkpoint | None) -> Iterator[bytes]:
    first = since = 0
    if checkpoint is not None:
        first, since = checkpoint.mark.first, checkpoint.mark.lsn
        # The checkpoint's pages of waiting batches need no check, because pages never hold an
        # extension's messages.
        for batch in unpack_batches(checkpoint.state):
            yield decode_copy(batch.copy).batch_id
    # Damaged bytes, and records that another version of CipherMQ wrote, are left to the replay,
    # which reports them.
    for _, group in walk(files, directory, lambda _gap: None, first=first):
        for lsn, kind, meta, _ in group.records:
            if lsn > since and kind in (RecordKind.BATCH, RecordKind.COPY):
                decode = decode_batch if kind == RecordKind.BATCH else decode_copy
                with suppress(*UNDECODABLE):
                    yield decode(meta).batch_id

"""Reads a document that is too large for an Outbox twice: first to hash it, and then to send it."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from ciphermq._common.process.threads import in_daemon_thread
from ciphermq.cli.messages.input import Input
from ciphermq.cli.messages.lines import READ_SIZE
from ciphermq.errors import StoreError, UsageError


class LargeDocument:
    """The `Content` of an upload, which is checked against the hash of the first reading.

    A pipe can't be read twice, so its content waits in a temporary file. That file is encrypted
    under a key that only this process has.
    """

    def __init__(self, source: Input, folder: Path, stack: ExitStack) -> None:
        """Prepare to read `source`. A temporary file is made in `folder`, and ends with `stack`."""
        self.size: int | None = None
        self.digest = ""
        self._source = source
        self._hash = sha256()
        self._offset = 0
        self._spool = None
        if not source.is_named_file:
            self._spool = stack.enter_context(tempfile.TemporaryFile(dir=folder))  # noqa: SIM115
        self._cipher = Cipher(algorithms.AES(secrets.token_bytes(32)), modes.CTR(bytes(16)))
        self._decryptor = self._cipher.decryptor()

    def read_through(self, beginning: bytes) -> None:
        """Find the document's size and digest. `beginning` has been read from the source."""
        hashed, size, encryptor, chunk = sha256(), 0, self._cipher.encryptor(), beginning
        try:
            while chunk:
                hashed.update(chunk)
                size += len(chunk)
                if self._spool is not None:
                    self._spool.write(encryptor.update(chunk))
                chunk = self._source.read1(READ_SIZE)
            if self._spool is not None:
                self._spool.seek(0)
        except OSError as error:
            raise StoreError(f"the input can't be copied beside the Outbox: {error}") from error
        self.size, self.digest = size, hashed.hexdigest()

    def read(self, size: int) -> bytes:
        """See `Content`. Raises `UsageError` before it returns the end of a changed document."""
        left = (self.size or 0) - self._offset
        wanted = min(size, left)
        if self._spool is None:
            data = self._source.read_at(wanted, self._offset)
        else:
            data = self._decryptor.update(self._spool.read(wanted))
        self._offset += len(data)
        self._hash.update(data)
        if len(data) < wanted or (wanted == left and self._hash.hexdigest() != self.digest):
            raise UsageError(f"{self._source.name} has changed while it was sent: send it again")
        return data

    def changed(self) -> bool:
        """Return False, because `read` raises on a change."""
        return False

    async def reading[T](self, read: Callable[[], T]) -> T:
        """See `Content`."""
        return await in_daemon_thread(read)

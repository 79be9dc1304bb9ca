"""Creates and opens hash tables: `HashTable` for the writing process, `TableReader` for readers."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, islice, takewhile
from pathlib import Path
from typing import Final, Self

from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.errors import TableError, TableFull, TableRefused, UsageError
from ciphermq.tables.cuckoo import Cuckoo
from ciphermq.tables.hashing import KeyHash
from ciphermq.tables.hopscotch import Hopscotch
from ciphermq.tables.layout import HalfChanged, Layout
from ciphermq.tables.mapped import (
    CHANGES,
    CRC,
    RECORDS,
    REPLACED,
    MappedFile,
    Shape,
    check_unused,
    seal,
)
from ciphermq.tables.robin_hood import RobinHood

TABLE_TIMEOUT: Final = 1.0
"""How long a reader waits for the writer to finish a change, in seconds.

A change normally takes microseconds. If it takes this long, the writer has probably died in the
middle of it.
"""


LAYOUTS: Final[dict[str, type[Layout]]] = {
    "robin-hood": RobinHood,
    "hopscotch": Hopscotch,
    "cuckoo": Cuckoo,
}
_KINDS: Final = list(LAYOUTS)
"""The layouts' names. A file stores an index into this list, so the order must not change."""

_SECRET_SIZE: Final = 16

_COPY_BATCH: Final = 4096
"""How many records are copied in one step when a table grows."""
_SPINS: Final = 100
"""How many times a reader retries without a pause while the writer is changing the table.

After that the reader sleeps between retries, so that the writer gets CPU time.
"""
_SPIN_TIME: Final = 0.05
"""Seconds after which those retries end too, because reading a whole table takes long."""
_PAUSE: Final = 0.001
_PATH_CHECK_INTERVAL: Final = 0.1
"""Seconds between a reader's checks of whether the table's file has been replaced.

The writer normally sets a flag in the old file, but can't if it is killed first or the file was
deleted. The check covers those cases. It takes longer than a lookup, so it is not done for each
one.
"""


def create_table(
    path: Path | str,
    layout: str,
    *,
    slots: int,
    key_size: int,
    value_size: int,
    secret: bytes = b"",
) -> HashTable:
    """Create a table, replacing any other at that path, and open it for writing.

    The readers of a replaced table switch to the new one, which is empty at first.

    Args:
        path: The table's file.
        layout: `"robin-hood"`, `"hopscotch"` or `"cuckoo"`.
        slots: The capacity, in records. A table is slow when it is nearly full.
        key_size: The size of every key, in bytes.
        value_size: The size of every value, in bytes.
        secret: The key of the hash function: 16 bytes that nobody else knows. The default is
            random.

    Returns:
        The empty table.

    Raises:
        TableInUse: The table at `path` has a writer.
        OSError: The disk has no space for the whole table.
        ValueError: `layout` is unknown, or `secret` is too short. The table at `path` stays as it
            is.
    """
    if layout not in LAYOUTS:
        raise ValueError(f"unknown layout {layout!r}: choose one of {', '.join(LAYOUTS)}")
    if 0 < len(secret) < _SECRET_SIZE:
        raise ValueError(f"a table's secret must have {_SECRET_SIZE} bytes, not {len(secret)}")
    path = Path(path).absolute()
    check_unused(path)
    kind = _KINDS.index(layout)
    sizes = LAYOUTS[layout].sizes(max(slots, 1))
    # Truncate a longer secret. The file stores only 16 bytes of it, and the writer must hash with
    # the same secret as the readers.
    secret = secret[:_SECRET_SIZE] or secrets.token_bytes(_SECRET_SIZE)
    shape = Shape(kind, key_size, value_size, *sizes, secret)
    file = MappedFile.create(path, shape)
    file.publish()
    return HashTable(file)


def open_table(path: Path | str) -> tuple[HashTable, bytes]:
    """Verify a table's whole file, and open it for writing.

    Args:
        path: The table's file.

    Returns:
        The table, and the `note` that was given to its last `checkpoint`.

    Raises:
        TableRefused: The file has changed since its last checkpoint. Create the table again.
        TableInUse: The table has a writer.
        OSError: The file can't be opened.
    """
    file = MappedFile.open(Path(path).absolute(), write=True)
    try:
        note = file.last_checkpoint()
    except BaseException:
        file.close()
        raise
    return HashTable(file), note


def read_table(path: Path | str, patience: Seconds = TABLE_TIMEOUT) -> TableReader:
    """Open a table for reading, while another process may write to it.

    Args:
        path: The table's file.
        patience: How long a read waits for a writer that is in the middle of a change.

    Returns:
        The reader.

    Raises:
        TableRefused: The file is not a table.
        OSError: The file can't be opened.
    """
    return TableReader(MappedFile.open(Path(path).absolute(), write=False), patience)


class _Table:
    """What the writer and the readers of a table have in common: the open file and its layout."""

    def __init__(self, file: MappedFile) -> None:
        self._use(file)

    def _use(self, file: MappedFile) -> None:
        self._file = file
        self._counters = file.counters
        self._layout = LAYOUTS[_KINDS[file.shape.layout]](file)
        self._hash = KeyHash(file.shape.secret, file.shape.key_size)
        self._value = slice(file.shape.key_size, -CRC)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file.

        `open_table` can open the file again only if the table has not changed since its last
        checkpoint. A second call does nothing.
        """
        if self._file.map.closed:
            return
        del self._counters, self._layout
        self._file.close()

    def __len__(self) -> int:
        return self._counters[RECORDS]

    @property
    def slots(self) -> int:
        """The capacity, in records."""
        return self._current_shape().slots

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._current_shape().file_size

    def _current_shape(self) -> Shape:
        return self._file.shape

    def _items(self) -> Iterator[tuple[bytes, bytes]]:
        key_size = self._file.shape.key_size
        for slot in self._layout.used():
            record = self._layout.read(slot)
            yield record[:key_size], record[self._value]


class HashTable(_Table):
    """A hash table in a mapped file, open for writing by one thread at a time.

    You get a table from `create_table` or `open_table`. `len` gives the number of records, and
    leaving a `with` block closes the table. A method raises `TableRefused` when it finds a damaged
    record, and after an exception has interrupted a change. In either case, create the table again.
    """

    def get(self, key: bytes) -> bytes | None:
        """Look up a key.

        Args:
            key: The key.

        Returns:
            Its value, or None if it is not in the table.

        Raises:
            UsageError: The key has the wrong size.
        """
        slot = self._layout.find(self._hash.one(key), key)
        return None if slot < 0 else self._layout.read(slot)[self._value]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Look up many keys.

        Args:
            keys: The keys.

        Returns:
            The value of each, or None, in the same order.

        Raises:
            UsageError: A key has the wrong size.
        """
        read, value = self._layout.read, self._value
        slots = map(self._layout.find, self._hash.many(keys), keys, strict=False)
        return [None if slot < 0 else read(slot)[value] for slot in slots]

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over all records. The table must not change meanwhile.

        Returns:
            Pairs of key and value, in no particular order.
        """
        return self._items()

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key.

        Args:
            key: The key.
            value: The value.

        Raises:
            TableFull: There is no slot for a new key. Call `grow`.
            UsageError: The key or the value has the wrong size.
        """
        self._put(self._hash.one(key), key, value)

    def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Set the values of many keys, in order.

        Args:
            items: Pairs of key and value.

        Raises:
            TableFull: There is no slot for a new key. The items before it are set.
            UsageError: A key or a value has the wrong size.
        """
        digests = self._hash.many([key for key, _ in items])
        for digest, (key, value) in zip(digests, items, strict=True):
            self._put(digest, key, value)

    def _put(self, digest: bytes, key: bytes, value: bytes) -> None:
        if len(value) != self._file.shape.value_size:
            raise UsageError(
                f"the values of this table have {self._file.shape.value_size} bytes each"
            )
        slot = self._layout.find(digest, key)
        record = seal(key + value)
        counters = self._counters
        try:
            counters[CHANGES] += 1
            if slot < 0:
                self._layout.insert(digest, record)
                counters[RECORDS] += 1
            else:
                self._layout.write(slot, record)
            counters[CHANGES] += 1
        except TableFull:
            counters[CHANGES] += 1
            raise
        except BaseException:
            self._interrupted()
            raise

    def delete(self, key: bytes) -> bool:
        """Remove a key.

        Args:
            key: The key.

        Returns:
            Whether it was in the table.

        Raises:
            UsageError: The key has the wrong size.
        """
        slot = self._layout.find(self._hash.one(key), key)
        if slot < 0:
            return False
        counters = self._counters
        try:
            counters[CHANGES] += 1
            self._layout.remove(slot)
            counters[RECORDS] -= 1
            counters[CHANGES] += 1
        except BaseException:
            self._interrupted()
            raise
        return True

    def _interrupted(self) -> None:
        """Make the table refuse all further use if an exception, such as `KeyboardInterrupt`, has
        interrupted a change.
        """
        if self._counters[CHANGES] % 2:
            self._layout = HalfChanged(self._file)

    def grow(self, slots: int = 0) -> None:
        """Move all records into a new file. Readers switch to it by themselves.

        The new file gets the old one's mode, and its owner and group as far as that is permitted.

        Args:
            slots: The new capacity. 0 doubles it.

        Raises:
            TableFull: The records don't fit. The table stays as it was.
            OSError: The disk has no space for the new file.
        """
        self._check_not_interrupted()
        former = self._file
        sizes = type(self._layout).sizes(slots or 2 * self.slots)
        shape = former.shape._replace(slots=sizes[0], tail=sizes[1])
        larger = MappedFile.create(former.path, shape)
        layout = type(self._layout)(larger)
        records = map(self._layout.read, self._layout.used())
        try:
            while some := list(islice(records, _COPY_BATCH)):
                keys = [record[: shape.key_size] for record in some]
                for digest, record in zip(self._hash.many(keys), some, strict=True):
                    layout.insert(digest, record)
        except TableError:
            del layout
            larger.discard()
            raise
        larger.counters[RECORDS] = self._counters[RECORDS]
        larger.copy_permissions(former)
        larger.publish()
        # Tell the old file's readers to switch. `publish` doesn't do that if the file has another
        # hard link, such as a backup.
        former.counters[REPLACED] = 1
        self.close()
        self._use(larger)

    def checkpoint(self, note: bytes = b"") -> None:
        """Sync the table to disk with checksums, so that `open_table` accepts it.

        Args:
            note: Bytes for `open_table` to return. They are stored in the file's header.

        Raises:
            UsageError: The note doesn't fit the header.
        """
        self._check_not_interrupted()
        self._file.checkpoint(note)

    def _check_not_interrupted(self) -> None:
        if isinstance(self._layout, HalfChanged):
            self._layout.refuse()


class TableReader(_Table):
    """A hash table in a mapped file, open for reading while another process writes to it.

    You get a reader from `read_table`. `len` gives the number of records, and leaving a `with`
    block closes the reader. A method raises `TableRefused` when it finds a damaged record, or when
    the writer doesn't finish a change, for example because it was killed. When the table grows or
    is created again, the reader switches to the new file.
    """

    def __init__(self, file: MappedFile, patience: Seconds) -> None:
        super().__init__(file)
        self._patience = to_seconds(patience)
        self._next_path_check = time.monotonic() + _PATH_CHECK_INTERVAL

    def __len__(self) -> int:
        self._follow()
        return super().__len__()

    def _current_shape(self) -> Shape:
        if not self._file.map.closed:
            self._follow()
        return self._file.shape

    def get(self, key: bytes) -> bytes | None:
        """Look up a key.

        Args:
            key: The key.

        Returns:
            Its value, or None if it is not in the table.

        Raises:
            UsageError: The key has the wrong size.
        """
        return self._consistently(lambda: self._find(self._hash.one(key), key))

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Look up many keys.

        The writer may change the table between the look-ups of two keys.

        Args:
            keys: The keys.

        Returns:
            The value of each, or None, in the same order.

        Raises:
            UsageError: A key has the wrong size.
        """
        self._follow()
        while True:
            secret = self._file.shape.secret
            found = [self._consistently(partial(self._find, *each)) for each in self._hashed(keys)]
            # If the writer has created the table again meanwhile, the new table hashes with another
            # secret. The look-ups are then repeated with new hashes.
            if self._file.shape.secret == secret:
                return found

    def items(self) -> list[tuple[bytes, bytes]]:
        """Read all records as they were at one moment.

        If the writer changes the table meanwhile, the reading starts again. So this method suits
        only small tables, or a writer that pauses.

        Returns:
            Pairs of key and value, in no particular order.

        Raises:
            TableRefused: The writer has not paused for long enough within the reader's `patience`.
        """
        return self._consistently(self._items_until_change)

    def _items_until_change(self) -> list[tuple[bytes, bytes]]:
        """Read all records, but stop at a change, after which the result is discarded anyway."""
        before = self._counters[CHANGES]
        return list(takewhile(lambda _: self._counters[CHANGES] == before, self._items()))

    @property
    def changes(self) -> int:
        """A counter that grows with each change, and begins again in each new file."""
        self._follow()
        return self._counters[CHANGES]

    @property
    def has_writer(self) -> bool:
        """Whether a process has the table open for writing."""
        self._follow()
        return self._file.is_locked()

    def _hashed(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        return zip(self._hash.many(keys), keys, strict=True)

    def _find(self, digest: bytes, key: bytes) -> bytes | None:
        slot = self._layout.find(digest, key)
        return None if slot < 0 else self._layout.read(slot)[self._value]

    def _consistently[T](self, read: Callable[[], T]) -> T:
        """Retry `read` until the table doesn't change during it, and return its result."""
        # `read` gives a consistent result if the writer's change counter is the same before and
        # after it (a seqlock). No memory barrier is needed, because between the two readings of the
        # counter the interpreter runs far more instructions than a processor can reorder.
        began, is_last = 0.0, False
        for attempt in count():
            self._follow()
            before = self._counters[CHANGES]
            if not before % 2:
                try:
                    found = read()
                except TableRefused:
                    if self._counters[CHANGES] == before:
                        raise
                else:
                    if self._counters[CHANGES] == before:
                        return found
            if is_last:
                break
            now = time.monotonic()
            began = began or now
            if attempt >= _SPINS or now - began >= _SPIN_TIME:
                # One attempt follows the timeout, because this process may have been suspended.
                is_last = now - began >= self._patience
                time.sleep(0 if is_last else _PAUSE)
        state = "is in the middle of a change" if before % 2 else "changes it during each reading"
        raise TableRefused(f"{self._file.path}: its writer {state}")

    def _follow(self) -> None:
        """Switch to the table that has replaced this one, if there is one."""
        while self._counters[REPLACED] and not self._file.is_at_path():
            self._reopen()
        if time.monotonic() >= self._next_path_check:
            self._next_path_check = time.monotonic() + _PATH_CHECK_INTERVAL
            # If the file was deleted, keep reading it until a new table appears at the path.
            with suppress(OSError, TableRefused):
                if not self._file.is_at_path():
                    self._reopen()

    def _reopen(self) -> None:
        successor = MappedFile.open(self._file.path, write=False)
        self.close()
        self._use(successor)

"""Stores a client's evidence of what its brokers' audit trails contained, in one JSON file.

A broker sends each client its trail's *head*: the number and hash of the last entry. If the trail
is shortened or rewritten later, that entry is missing or has a different hash, and the stored head
proves it.

A client can't tell whether a later head follows from an earlier one, because it doesn't see the
entries between them. So a later head must not erase an earlier one, which may be the only evidence
of a rewrite. The file stores the newest head of each trail in full, and the earlier heads in a
`HeadRun`, at about 20 bytes each.

The file ``audit-heads.json`` is one `HeadFile` as a JSON object, whose members have the names of
the fields below. Times are milliseconds since 1970.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Final

import msgspec

from ciphermq._common import clock, disk, limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.audit.entries import TrailHead
from ciphermq.errors import AuditError

AUDIT_HEADS: Final = 64  # limit
"""Maximum number of audit trails for which a client stores the newest entry's number and hash."""


_FORMAT: Final = 1
_MAX_RUN_HEADS: Final = 1024
_MAX_RUN_MS: Final = limits.DAY * 1000
"""The longest time that one `HeadRun`, a group of stored entry hashes, may span.

A group doesn't store when each hash was seen, but only the times of its first and last hash. To
keep those two times useful, a new group begins after a day, or after `_MAX_RUN_HEADS` hashes.
"""
MAX_RUNS: Final = 2048
MAX_EARLIER_HEADS: Final = 2**16
"""The most hashes of audit entries that a client stores, besides the newest one of each trail.

Above this number, or above `MAX_RUNS` groups of hashes, the oldest groups are dropped. The client
rewrites its file of hashes whenever it connects, and the file has about 1.5 MB at this limit. That
is enough for five years of one connection an hour, or six weeks of one connection a minute.
"""
_DIGEST_LENGTH: Final = 16
"""Length in characters of the short digest that is stored for an earlier entry's hash.

The digest has 96 bits, so an attacker can't find another entry with the same digest.
"""


class KeptHead(TrailHead, frozen=True):
    """The number and hash of a trail's last entry, as a client has received them.

    The record also says which broker sent them, and when.
    """

    broker: str
    """The broker's URL, as the client knows it."""
    seen_ms: int

    @property
    def of_several(self) -> bool:
        """Whether `broker` lists several servers' URLs, as in records from earlier releases.

        Each server has its own trail, and such a record doesn't say which server sent the hash. So
        the record can't prove that a server's trail was replaced.
        """
        return "," in self.broker


class HeadRun(msgspec.Struct, frozen=True):
    """A compact group of entry hashes that a client has received from one audit trail over time.

    Each entry is stored as its number and a short digest of its hash. A single digest over the
    whole group would be smaller. But a broker deletes old entries from its trail, and such a digest
    can't be checked once any of its entries is gone.
    """

    trail: str
    broker: str
    since_ms: int
    until_ms: int
    """`since_ms` is when the client saw the group's first hash, and `until_ms` its last."""
    steps: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,19}(?: [0-9]{1,19})*\Z")]
    """The entries' numbers, delta-encoded and separated by spaces: "7 2 5" means 7, 9 and 14."""
    marks: str
    """A short digest of each entry's hash (see `mark`), joined without separators."""

    @property
    def count(self) -> int:
        return self.steps.count(" ") + 1

    @property
    def numbers(self) -> list[int]:
        """The numbers of the entries whose hashes are stored here, ascending."""
        return list(accumulate(map(int, self.steps.split())))

    def marked(self) -> Iterator[tuple[int, str]]:
        """Yield each entry's number with the short digest of its hash."""
        for at, number in enumerate(self.numbers):
            yield number, self.marks[at * _DIGEST_LENGTH : (at + 1) * _DIGEST_LENGTH]


class HeadFile(msgspec.Struct):
    """The file in which a client stores the audit entry hashes that brokers have sent to it."""

    format: int = _FORMAT
    heads: list[KeptHead] = []
    """For each audit trail, the number and hash of the newest entry that the client has seen. The
    list is in the order in which they were stored.
    """
    earlier: list[HeadRun] = []
    """The older entry hashes that the client has seen, in compact groups, oldest first."""
    dropped_until_ms: int = 0
    """The time up to which the client's old entry hashes have been dropped, or 0 if none was.

    Old hashes are dropped to bound the file's size.
    """


def mark(entry_hash: str) -> str:
    """Return the truncated digest of an entry's hash that a `HeadRun` stores.

    The digest is the SHA-256 of the hash's hexadecimal text, in base64, cut to 16 characters.
    """
    return base64.b64encode(hashlib.sha256(entry_hash.encode()).digest()).decode()[:_DIGEST_LENGTH]


def read_witness(path: Path) -> HeadFile:
    """Read a client's file of audit trail hashes. A missing file gives an empty `HeadFile`.

    Raises `AuditError` if it can't be read.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=HeadFile)
    except FileNotFoundError:
        return HeadFile()
    except (OSError, *UNDECODABLE) as error:
        raise AuditError(f"the audit trail hashes in {path} can't be read: {error}") from error


def dump(heads: list[KeptHead]) -> bytes:
    """Encode `heads` in the format of a `HeadFile`."""
    return _encode({"format": _FORMAT, "heads": heads})


def keep_head(
    path: Path, head: TrailHead, broker: str, now_ms: int, *, asked_ms: int | None = None
) -> str:
    """Store `head`, the number and hash of the last audit entry of the server at `broker`.

    Return a description of how the entry conflicts with the stored ones, or "" if it doesn't.

    If a later entry than `head` is already stored, that is normally a conflict: the trail has been
    shortened. The exception is an entry that another connection stored while we waited for this
    answer, because the trail may simply have grown meanwhile. To detect that case, pass as
    `asked_ms` a time before the server was asked, and as `now_ms` a time after its answer arrived.

    Raises `AuditError`, `IdentityError` or `OSError` when the head can't be stored.
    """
    new = KeptHead(head.trail, head.number, head.hash, broker, now_ms)
    with disk.locked(path.with_name(f"{path.name}.lock")):
        witness = read_witness(path)
        before = [
            each
            for each in witness.heads
            if each.trail == new.trail and (each.broker == broker or each.of_several)
        ]
        newest = max(before, key=lambda each: each.number, default=None)
        if newest is not None and newest.number > head.number:
            # The client has already stored a later entry than the one that the server reports,
            # which suggests that the trail was shortened. But another connection may have stored
            # that entry after we asked the server, and then the trail has just grown since. That
            # excuse doesn't apply if the entry's time is in the future, because the clock must then
            # have been wrong.
            if asked_ms is not None and asked_ms <= newest.seen_ms <= clock.now_ms():
                return ""
            return f"it ends with entry {head.number}, and had entry {newest.number} before"
        if newest is not None and newest.number == head.number:
            if newest.hash != head.hash:
                return f"its entry {head.number} is not the one it had before"
            if not newest.of_several:
                return ""
        rest = [each for each in witness.heads if each not in before]
        witness.heads = [*rest, new][-AUDIT_HEADS:]
        # Move two kinds of stored hash to `witness.earlier`: the previous hash of this trail, and
        # the hashes of any trails that no longer fit into `witness.heads`. If the latter were
        # deleted instead, a hostile broker could invent many trails, and so push out the evidence
        # about its real one.
        for each in (*before, *rest[: max(0, len(rest) + 1 - AUDIT_HEADS)]):
            _add_to_run(witness.earlier, each)
        _drop_oldest_runs(witness)
        disk.write_file(path, _encode(witness), replace=True)
        replaced = [each for each in rest if each.broker == broker]
        if newest is None and replaced:
            return f"it is a new one, which has replaced the trail {replaced[-1].trail}"
    return ""


def _add_to_run(runs: list[HeadRun], head: KeptHead) -> None:
    for at in reversed(range(len(runs))):
        run = runs[at]
        if (run.trail, run.broker) != (head.trail, head.broker):
            continue
        step = head.number - run.numbers[-1]
        if (
            step <= 0
            or run.count >= _MAX_RUN_HEADS
            or not 0 <= head.seen_ms - run.since_ms < _MAX_RUN_MS
        ):
            break
        runs[at] = msgspec.structs.replace(
            run,
            until_ms=head.seen_ms,
            steps=f"{run.steps} {step}",
            marks=run.marks + mark(head.hash),
        )
        return
    seen_ms, marks = head.seen_ms, mark(head.hash)
    runs.append(HeadRun(head.trail, head.broker, seen_ms, seen_ms, str(head.number), marks))


def _drop_oldest_runs(witness: HeadFile) -> None:
    runs = witness.earlier
    count = sum(run.count for run in runs)
    while len(runs) > MAX_RUNS or count > MAX_EARLIER_HEADS:
        run = runs.pop(0)
        count -= run.count
        witness.dropped_until_ms = max(witness.dropped_until_ms, run.until_ms)


def _encode(content: object) -> bytes:
    return msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n"

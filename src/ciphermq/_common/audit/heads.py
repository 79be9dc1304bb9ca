"""Stores the heads of brokers' audit trails that a client has seen, in one JSON file.

A broker sends each client the head of its trail and can't retract it: a trail that is shortened or
rewritten later lacks that entry or has another one in its place. A client can't tell whether a
later head follows from an earlier one, since it doesn't see the entries between them. So a later
head must not erase an earlier one, which may be the only evidence of a rewrite. The file stores the
newest head of each trail in full, and the earlier ones in a `HeadRun`, at some 20 bytes each.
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
from ciphermq._common.audit.entries import TrailHead
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.errors import AuditError

AUDIT_HEADS: Final = 64  # limit
"""Maximum number of trails whose newest head a client stores."""


_FORMAT: Final = 1
_RUN_HEADS: Final = 1024
_RUN_MS: Final = limits.DAY * 1000
"""A run ends after a day or `_RUN_HEADS` heads, since it only records when its first and last heads
were seen."""
MAX_RUNS: Final = 2048
MAX_EARLIER_HEADS: Final = 2**16
"""Above this number of heads, or `MAX_RUNS` runs, the oldest runs are dropped. The file is written
at each connection, and has about 1.5 MB at this limit: five years of hourly heads, or six weeks of
one connection a minute."""
_MARK: Final = 16
"""Length of a head's `mark` in characters: 96 bits, too many to find another entry with the same
mark."""


class KeptHead(TrailHead, frozen=True):
    """A stored head, with the broker that sent it and the time at which it arrived."""

    broker: str
    """The broker's URL, as the client knows it."""
    seen_ms: int

    @property
    def of_several(self) -> bool:
        """Whether `broker` names several servers. Each has a trail of its own, so such a head does
        not prove that a trail was replaced. Only older clients store such heads."""
        return "," in self.broker


class HeadRun(msgspec.Struct, frozen=True):
    """Successive heads of one trail: their numbers, and a mark of each hash.

    Each head has its own mark: with one digest for all, removing the first entry would leave the
    others unchecked.
    """

    trail: str
    broker: str
    since_ms: int
    until_ms: int
    """When the first and the last of them were seen."""
    steps: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,19}(?: [0-9]{1,19})*\Z")]
    """The first head's number, then how much higher each next one is; separated by spaces."""
    marks: str
    """The `mark` of each head's hash, without separators."""

    @property
    def count(self) -> int:
        return self.steps.count(" ") + 1

    @property
    def numbers(self) -> list[int]:
        """The numbers of the heads' entries, ascending."""
        return list(accumulate(map(int, self.steps.split())))

    def marked(self) -> Iterator[tuple[int, str]]:
        """Each head's number and mark."""
        for at, number in enumerate(self.numbers):
            yield number, self.marks[at * _MARK : (at + 1) * _MARK]


class HeadFile(msgspec.Struct):
    """The content of a file of heads."""

    format: int = _FORMAT
    heads: list[KeptHead] = []
    """The newest head of each trail, in the order in which they were stored."""
    earlier: list[HeadRun] = []
    """The heads that later ones have replaced, the oldest run first."""
    dropped_until_ms: int = 0
    """When the newest of the heads that were dropped to bound the file's size was seen; 0: none was
    dropped."""


def mark(entry_hash: str) -> str:
    """Return the truncated digest of an entry's hash that a run stores."""
    return base64.b64encode(hashlib.sha256(entry_hash.encode()).digest()).decode()[:_MARK]


def read_witness(path: Path) -> HeadFile:
    """Read a file of heads; an empty one when there is none.

    Raises `AuditError` if it can't be read.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=HeadFile)
    except FileNotFoundError:
        return HeadFile()
    except (OSError, *UNDECODABLE) as error:
        raise AuditError(f"the stored heads in {path} can't be read: {error}") from error


def read_heads(path: Path) -> list[KeptHead]:
    """Read the newest head of each trail from a file. Raises `AuditError` when it can't be read."""
    return read_witness(path).heads


def dump(heads: list[KeptHead]) -> bytes:
    """Encode heads as the content of a file."""
    return _encode({"format": _FORMAT, "heads": heads})


def keep_head(
    path: Path, head: TrailHead, broker: str, now_ms: int, *, asked_ms: int | None = None
) -> str:
    """Store a head that `broker`, the URL of one server, has sent. Returns a description of how it
    conflicts with earlier heads, or "" if it doesn't.

    `now_ms` is a time after the head arrived, and `asked_ms` one before the broker was asked. A
    higher head that another connection got since `asked_ms` may be the later one, and is no sign of
    a shortened trail.

    Raises `AuditError`, `IdentityError` or `OSError` when the head can't be stored."""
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
            # A time in the future came from a wrong clock, and doesn't explain the lower head.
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
        # Evicted heads of other trails go into runs too: a broker could invent trails to evict its
        # own.
        for each in (*before, *rest[: max(0, len(rest) + 1 - AUDIT_HEADS)]):
            _add_to_run(witness.earlier, each)
        _drop_oldest_runs(witness)
        disk.write_file(path, _encode(witness), replace=True)
        replaced = [each for each in rest if each.broker == broker]
        if newest is None and replaced:
            return f"it is a new one; before there was {replaced[-1].trail}"
    return ""


def _add_to_run(runs: list[HeadRun], head: KeptHead) -> None:
    for at in reversed(range(len(runs))):
        run = runs[at]
        if (run.trail, run.broker) != (head.trail, head.broker):
            continue
        step = head.number - run.numbers[-1]
        if step <= 0 or run.count >= _RUN_HEADS or not 0 <= head.seen_ms - run.since_ms < _RUN_MS:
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

"""Keeps the heads of brokers' audit trails that a client has seen, in one JSON file.

A broker sends each client the head of its trail and can't take it back: a trail that is shortened
or rewritten later lacks that entry or has another one in its place. A client can't tell whether a
later head follows from an earlier one, since it doesn't see the entries between them. So a later
head must not erase an earlier one, which may be the only evidence of a rewrite. The file has the
newest head of each trail whole, and the earlier ones in a `HeadRun`, at some 20 bytes each."""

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
from ciphermq.errors import AuditError

AUDIT_HEADS: Final = 64  # limit
"""Trails that a client remembers the newest head of."""


_FORMAT: Final = 1
_RUN_HEADS: Final = 1024
_RUN_MS: Final = limits.DAY * 1000
"""A run ends after a day or `_RUN_HEADS` heads, since it has only the times of its ends."""
MAX_RUNS: Final = 2048
MAX_EARLIER_HEADS: Final = 2**16
"""Beyond either the oldest runs are dropped: the file is written at each connection, and has about
1.5 MB then. That is five years of hourly heads, or six weeks of one connection a minute."""
_MARK: Final = 16
"""Characters of a head's mark: 96 bits, so that no other entry with that mark can be found."""


class KeptHead(TrailHead, frozen=True):
    """A head, with the broker that showed it and the time."""

    broker: str
    """The broker's URL, as the client knows it."""
    seen_ms: int

    @property
    def of_several(self) -> bool:
        """Whether `broker` names several servers. Each has a trail of its own, so such a head does
        not prove that a trail was replaced. Clients of commit 1bf9c4c3 or older keep them."""
        return "," in self.broker


class HeadRun(msgspec.Struct, frozen=True):
    """Successive heads of one trail: their numbers, and a mark of each hash.

    With one digest for all, removing the first entry would leave the others unchecked.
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
    """The newest head of each trail, the one that was stored last at the end."""
    earlier: list[HeadRun] = []
    """The heads that later ones have replaced, the oldest run first."""
    dropped_until_ms: int = 0
    """When the last head was seen that was dropped for the file's size; 0: none was."""


def mark(entry_hash: str) -> str:
    """The short form of an entry's hash that a run keeps."""
    return base64.b64encode(hashlib.sha256(entry_hash.encode()).digest()).decode()[:_MARK]


def read_witness(path: Path) -> HeadFile:
    """Read a file of heads; an empty one when there is none. `AuditError` when it can't be read."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=HeadFile)
    except FileNotFoundError:
        return HeadFile()
    except (OSError, msgspec.DecodeError) as error:
        raise AuditError(f"the kept heads in {path} can't be read: {error}") from error


def read_heads(path: Path) -> list[KeptHead]:
    """The newest head of each trail in a file. Raises as `read_witness` does."""
    return read_witness(path).heads


def dump(heads: list[KeptHead]) -> bytes:
    """Encode heads as the content of a file."""
    return _encode({"format": _FORMAT, "heads": heads})


def keep_head(
    path: Path, head: TrailHead, broker: str, now_ms: int, *, asked_ms: int | None = None
) -> str:
    """Keep a head that `broker`, the URL of one server, has shown. Returns what is wrong with it,
    in words, or nothing.

    `now_ms` is a time after the head arrived, and `asked_ms` one before the broker was asked. A
    higher head that another connection got since `asked_ms` may be the later one, and is no sign of
    a shortened trail.

    Raises `AuditError`, `IdentityError` or `OSError` when the head can't be kept."""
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
            # A time that is still to come was taken from a wrong clock, and excuses nothing.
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
        # Also the heads of other trails: a broker could invent trails to push its own out.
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

"""Checks that an audit trail is complete, and matches the entry hashes that clients have stored.

A trail alone proves little, because whoever may write the files can rewrite all of them. The proof
comes from the heads that clients have stored. A head is an entry's number and hash, and the hash
covers all earlier entries. So if the trail has that entry with that hash, nothing before it was
changed, added or removed since the client saw it.

A head that a client saw after a rewrite matches the rewritten trail. So checking the newest head is
not enough, and every stored head must match. Nothing is proved about the entries after the newest
stored head.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from ciphermq.audit.entries import REMOVED_EVENT, Entry, format_time
from ciphermq.audit.files import Chain, Read, files_in, read_lines
from ciphermq.audit.heads import HeadFile, HeadRun, KeptHead, mark
from ciphermq.errors import AuditError

_MAX_PROBLEMS = 100


class Verdict(msgspec.Struct, kw_only=True):
    """The result of checking a trail."""

    trail: str = ""
    files: int = 0
    first: int = 0
    """The number of the first entry; greater than 1 when old files were removed."""
    last: int = 0
    last_hash: str = ""
    since: str = ""
    until: str = ""
    problems: list[str] = []
    proved: int = 0
    """The number of the last entry whose hash matches a hash that a client has stored, or 0 if
    there is none. That match proves that the trail is unchanged up to this entry.
    """
    removed_by: int = 0
    """The number of the entry that records the removal of the trail's oldest files. It is 0 if no
    file was removed, or if no entry records the removal.

    If this number is greater than `proved`, the entry is newer than every hash that a client has
    stored, so nothing proves that it is genuine. An attacker may then have removed the files and
    forged the entry.
    """
    removed_at: str = ""
    """The time of the entry `removed_by`."""
    incomplete: int = 0
    """The size in bytes of an incomplete line at the end of the trail.

    A broker leaves such a line if it has crashed or is writing right now. The line is not an entry
    yet, so no client has its hash.
    """
    other_trails: int = 0
    """How many of the clients' stored hashes could not be checked, because they come from the audit
    trails of other brokers.
    """
    unchecked_until: str = ""
    """The time up to which clients no longer have the entry hashes that they received, or "" if
    they still have all of them. A client drops its oldest hashes when it has too many.

    A rewrite of the trail before this time may go unnoticed.
    """

    @property
    def sound(self) -> bool:
        return not self.problems


def read_trail(directory: Path) -> Iterator[tuple[Path, Read]]:
    """Read every line of the trail, in order. Raises `AuditError` if the trail is missing.

    Only the last line of the last file can be `torn` (still being written, or cut by a crash).
    Anywhere else, an incomplete line is damage.
    """
    try:
        files = files_in(directory)
        if not files:
            raise AuditError(f"there is no audit trail in {directory}")
        for _, path in files:
            for read in read_lines(path):
                yield path, read._replace(torn=read.torn and path == files[-1][1])
    except OSError as error:
        raise AuditError(f"the audit trail in {directory} can't be read: {error}") from error


def verify(
    directory: Path, heads: Iterable[KeptHead] = (), *, witnesses: Sequence[HeadFile] = ()
) -> Verdict:
    """Check a whole trail, and compare it with the entry hashes that clients have stored.

    The hashes can be passed singly in `heads`, or as the clients' whole files in `witnesses`.
    """
    found = Verdict()
    heads = {*heads, *(head for witness in witnesses for head in witness.heads)}
    runs = {run for witness in witnesses for run in witness.earlier}
    hashes = dict.fromkeys((number for run in runs for number in run.numbers), "")
    hashes |= dict.fromkeys((head.number for head in heads), "")
    _follow(found, directory, hashes)
    for head in sorted(heads, key=lambda head: head.number):
        if head.trail == found.trail and found.first <= head.number <= found.last:
            _compare(found, head, hashes[head.number])
    _report_missing(found, heads, runs)
    _compare_runs(found, runs, hashes)
    for witness in witnesses:
        if witness.dropped_until_ms:
            until = format_time(witness.dropped_until_ms)
            found.unchecked_until = max(found.unchecked_until, until)
    return found


def _follow(found: Verdict, directory: Path, hashes: dict[int, str]) -> None:
    """Check that each entry contains the previous entry's hash, and put the results in `found`.

    `hashes` is an output parameter. Its keys are the numbers of the entries that the caller wants
    to compare, and this function sets each value to that entry's hash.
    """
    chain: Chain | None = None
    before: tuple[int, str] = (0, "")
    removed: dict[tuple[int, str], Entry] = {}
    files: set[Path] = set()
    for path, read in read_trail(directory):
        entry = read.entry
        files.add(path)
        if read.torn:
            found.incomplete = len(read.line)
            continue
        if chain is None:
            if entry is None:
                _report(found, f"{path.name} does not begin with an entry")
                continue
            chain = Chain(entry.number - 1, None if entry.number > 1 else "")
            before = entry.number - 1, entry.previous
            found.trail, found.first, found.since = entry.trail, entry.number, entry.time
        if wrong := chain.follow(read):
            _report(found, f"{path.name}: {wrong}")
        if entry is None:
            continue
        if entry.event == REMOVED_EVENT:
            removed[entry.last, entry.hash] = entry
        if entry.number in hashes:
            hashes[entry.number] = chain.hash or ""
        found.last, found.last_hash, found.until = entry.number, chain.hash or "", entry.time
    if removal := removed.get(before):
        found.removed_by, found.removed_at = removal.number, removal.time
    elif found.first > 1:
        _report(
            found, f"entries 1 to {found.first - 1} are missing, and their removal is not recorded"
        )
    found.files = len(files)


def _compare(found: Verdict, head: KeptHead, own_hash: str) -> None:
    if head.hash == own_hash:
        found.proved = max(found.proved, head.number)
        return
    _report(
        found,
        f"{_seen(head)} another entry {head.number}: the trail was rewritten at or before that "
        "entry",
    )


def _compare_runs(found: Verdict, runs: set[HeadRun], hashes: dict[int, str]) -> None:
    for run in sorted(runs, key=lambda run: run.since_ms):
        last = run.numbers[-1]
        if run.trail != found.trail or last < found.first:
            continue
        since, until = format_time(run.since_ms), format_time(run.until_ms)
        seen = f"at {since}" if since == until else f"from {since} to {until}"
        if last > found.last:
            ending = f"the trail ends with {found.last}: it was shortened"
            _report(found, f"{seen}, {run.broker} told a client of entry {last}, but {ending}")
            continue
        for number, kept in run.marked():
            if number < found.first:
                continue
            if mark(hashes[number]) != kept:
                ending = "the trail was rewritten at or before that entry"
                _report(
                    found, f"{seen}, {run.broker} told a client of another entry {number}: {ending}"
                )
                break
            found.proved = max(found.proved, number)


def _report_missing(found: Verdict, heads: set[KeptHead], runs: set[HeadRun]) -> None:
    """Report the entries that clients have seen and that are not in the trail."""
    here = {head.broker for head in heads if head.trail == found.trail and not head.of_several}
    here |= {run.broker for run in runs if run.trail == found.trail and "," not in run.broker}
    newest = {(head.broker, head.trail) for head in heads}
    for broker, trail in sorted({(run.broker, run.trail) for run in runs} - newest):
        if trail != found.trail and broker in here:
            _report(
                found, f"{broker} told a client of another trail, {trail}: the trail was replaced"
            )
    for head in sorted(heads, key=lambda head: head.number):
        if head.trail == found.trail and head.number > found.last:
            _report(
                found,
                f"{_seen(head)} entry {head.number}, but the trail ends with {found.last}: it was "
                "shortened",
            )
        elif head.trail != found.trail and head.broker in here:
            _report(found, f"{_seen(head)} another trail, {head.trail}: the trail was replaced")
        elif head.trail != found.trail:
            found.other_trails += 1


def _seen(head: KeptHead) -> str:
    return f"at {format_time(head.seen_ms)}, {head.broker} told a client of"


def _report(found: Verdict, problem: str) -> None:
    if len(found.problems) < _MAX_PROBLEMS:
        found.problems.append(problem)

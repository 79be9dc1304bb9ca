"""Kills a writer at every third line that it runs, and checks the table that it leaves.

``python killed_writer.py LAYOUT FILE`` prints how many writers were killed, how many tables were
refused afterwards, and how many matched their last checkpoint.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from ciphermq import tables
from ciphermq.errors import TableRefused
from ciphermq.tables import hopscotch

SLOTS = 16


def key(number: int) -> bytes:
    return number.to_bytes(16, "big")


def work(table: tables.HashTable) -> None:
    """Fill the table, and make records move in every possible way."""
    for number in range(8, 15):
        table.put(key(number), b"new!")
    table.delete(key(2))
    table.put(key(3), b"new!")
    table.checkpoint(b"second")
    table.delete(key(4))


FIRST = {key(number): b"old!" for number in range(8)}
SECOND = {**FIRST, **{key(number): b"new!" for number in (3, *range(8, 15))}}
del SECOND[key(2)]


def killed(layout: str, path: Path, line: int) -> bool:
    """Run a writer, and kill it at `line`. Return whether it got that far."""
    child = os.fork()
    if not child:
        left = line

        def count(frame: FrameType, event: str, _: object) -> Any:
            nonlocal left
            if "tables" not in frame.f_code.co_filename:
                return None
            left -= event == "line"
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
            return count

        table = tables.create_table(
            path, layout, slots=SLOTS, key_size=16, value_size=4, secret=bytes(16)
        )
        table.put_many(list(FIRST.items()))
        table.checkpoint(b"first")
        sys.settrace(count)
        work(table)
        sys.settrace(None)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL


def check_reader(path: Path) -> None:
    """Check that a reader gets the value from before or after a change, or an error."""
    with tables.read_table(path, patience=0) as reader:
        for number in range(16):
            try:
                found = reader.get(key(number))
            except TableRefused:
                continue
            allowed = {FIRST.get(key(number)), SECOND.get(key(number))}
            assert found in allowed or (number == 4 and found is None), (number, found)


def main() -> None:
    """Kill one writer after another."""
    hopscotch._NEIGHBOURHOOD = 4  # type: ignore[misc]
    layout, path = sys.argv[1], Path(sys.argv[2])
    refused = opened = 0
    line = 1
    while killed(layout, path, line):
        check_reader(path)
        try:
            table, note = tables.open_table(path)
        except TableRefused:
            refused += 1
        else:
            assert dict(table.items()) == {b"first": FIRST, b"second": SECOND}[note], note
            table.close()
            opened += 1
        line += 3
    print(refused + opened, refused, opened)


main()

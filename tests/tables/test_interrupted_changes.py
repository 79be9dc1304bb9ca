"""Ctrl-C at each line of a change leaves the old table, the new table, or one that is refused."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import ciphermq.tables
from ciphermq.errors import TableFull, TableRefused
from ciphermq.tables import LAYOUTS, HashTable, create_table, open_table, read_table

SLOTS = 16
PACKAGE = str(Path(ciphermq.tables.__file__).parent)


def key(number: int) -> bytes:
    return number.to_bytes(16, "big")


def interrupted(change: Callable[[], Any], line: int) -> bool:
    """Call `change`, and raise KeyboardInterrupt before the `line`-th line that it runs. Return
    whether it ran that many lines."""
    left = line

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        if event == "line":
            left -= 1
            if left < 0:
                raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        change()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


def check(table: HashTable, path: Path, whole: list[dict[bytes, bytes]]) -> bool:
    """Check that the table either equals one of `whole` and still works, or refuses every
    operation. Return which of the two applies."""
    with read_table(path, patience=0) as reader:
        try:
            found = dict(table.items())
        except TableRefused:
            for refused in (
                lambda: table.get(key(0)),
                lambda: table.put(key(0), b"more"),
                lambda: table.delete(key(0)),
                table.grow,
                table.checkpoint,
                lambda: reader.get(key(0)),
            ):
                with pytest.raises(TableRefused):
                    refused()
            table.close()
            with pytest.raises(TableRefused):
                open_table(path)
            return False
        assert found in whole
        assert len(table) == len(found)
        assert dict(reader.items()) == found
        table.put(key(0), b"more")
        assert reader.get(key(0)) == b"more"
        table.close()
        return True


@pytest.mark.parametrize("layout", LAYOUTS)
def test_ctrl_c_at_any_line_leaves_no_half_done_change_in_use(layout: str, tmp_path: Path) -> None:
    changes: list[tuple[Callable[[HashTable], Any], dict[bytes, bytes | None]]] = [
        (lambda table: table.put(key(99), b"new!"), {key(99): b"new!"}),
        (lambda table: table.put(key(3), b"new!"), {key(3): b"new!"}),
        (lambda table: table.delete(key(3)), {key(3): None}),
    ]
    outcomes = set()
    for change, difference in changes:
        for line in count():
            path = tmp_path / "table"
            table = create_table(
                path, layout, slots=SLOTS, key_size=16, value_size=4, secret=bytes(16)
            )
            before = {key(number): b"old!" for number in range(SLOTS - 2)}
            table.put_many(list(before.items()))
            after = {
                name: value for name, value in {**before, **difference}.items() if value is not None
            }
            hit = interrupted(lambda table=table, change=change: change(table), line)
            outcomes.add(check(table, path, [before, after]))
            if not hit:
                break
    assert outcomes == {True, False}


def test_a_full_table_stays_usable(tmp_path: Path) -> None:
    with create_table(
        tmp_path / "table", "cuckoo", slots=8, key_size=16, value_size=4, secret=bytes(16)
    ) as table:
        with pytest.raises(TableFull):
            table.put_many([(key(number), b"old!") for number in range(9)])
        assert len(dict(table.items())) == 8
        table.checkpoint()
        assert table.delete(key(0))
        table.put(key(8), b"new!")
        assert table.get(key(8)) == b"new!"

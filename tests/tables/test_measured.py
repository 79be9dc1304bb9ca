"""The benchmark measures the tables and their rivals alike. Their speed is not tested here."""

from __future__ import annotations

import argparse
from importlib.util import find_spec
from pathlib import Path

import pytest

from bench.helpers import large_tables
from bench.topics import tables
from ciphermq.tables import open_table


@pytest.mark.extended
def test_each_store_is_measured_at_each_level(tmp_path: Path) -> None:
    found = tables.measure(tmp_path, argparse.Namespace(keys=2000, stores=()))
    measured = {(each["store"], each["full"]) for each in found["results"]}
    names = ["robin-hood", "hopscotch", "cuckoo", "dict", "sqlite", "broker"]
    if find_spec("lmdb") is not None:  # only developers have it, after their next `make`
        names.append("lmdb")
    assert measured == {(name, percent) for name in names for percent in (50, 80, 95)}
    assert tables.table(found).count(" |\n") == 2 + len(names)
    assert list(tmp_path.iterdir()) == []


def test_many_keys_are_filled_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MANY", 2000)
    monkeypatch.setattr(large_tables, "CHUNK", 300)
    found = tables.measure(tmp_path, argparse.Namespace(keys=2000, stores=()))
    names = ["robin-hood", "hopscotch", "sqlite"]
    if find_spec("lmdb") is not None:
        names.append("lmdb")
    assert [(each["store"], each["full"]) for each in found["results"]] == [
        (name, 95) for name in names
    ]


@pytest.mark.parametrize("layout", ["robin-hood", "hopscotch"])
def test_a_table_filled_in_order_is_like_any_other(
    layout: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_tables, "CHUNK", 300)
    path, value = tmp_path / "table", b"12345"
    some = large_tables.make_table(path, layout, slots=5000, keys=4500, value=value)
    table, _ = open_table(path)
    with table:
        everything = dict(table.items())
        assert len(table) == len(everything) == 4500
        assert set(everything.values()) == {value}
        assert everything.keys() >= set(some)
        keys = list(everything)
        assert table.get_many(keys) == [value] * 4500
        assert all(map(table.delete, keys[::2]))
        assert table.get_many(keys) == [None, value] * 2250
        for key in keys[::2]:
            table.put(key, b"abcde")
        assert table.get_many(keys) == [b"abcde", value] * 2250

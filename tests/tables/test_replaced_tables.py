"""A reader follows its table into a new file, whether the table has grown or was created again."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ciphermq.errors import TableRefused
from ciphermq.tables import LAYOUTS, create_table, open_table, read_table
from ciphermq.tables import table as table_module
from support.waiting import until

KEYS = [b"alice", b"carol"]

READS = {
    "get": lambda table: table.get(b"alice"),
    "get_many": lambda table: table.get_many(KEYS),
    "items": lambda table: sorted(table.items()),
    "len": len,
    "slots": lambda table: table.slots,
    "size": lambda table: table.size,
}


def create(path, layout="robin-hood", slots=16):
    return create_table(path, layout, slots=slots, key_size=5, value_size=5)


def abandoned(path):
    """Leave a table without a checkpoint, as a killed writer does, and return a reader of it."""
    with create(path) as table:
        table.put(b"alice", b"admin")
    return read_table(path)


@pytest.mark.parametrize("read", READS.values(), ids=list(READS))
@pytest.mark.parametrize("how", ["grown", *LAYOUTS])
def test_the_first_read_after_a_replacement_sees_the_new_table(tmp_path, how, read):
    path = tmp_path / "rights"
    table = create(path)
    table.put(b"alice", b"admin")
    with read_table(path) as reader:
        before = read(reader)
        if how == "grown":
            table.grow(1000)
        else:
            table.close()
            table = create(path, how, slots=1000)
        with table:
            table.put_many([(key, b"guest") for key in KEYS])
            assert read(reader) == read(table) != before


def test_a_rebuild_in_the_middle_of_get_many_hides_no_key(tmp_path):
    path = tmp_path / "rights"

    class RebuildsWhenHashed(list):
        passes = 0

        def __iter__(self):
            self.passes += 1
            if self.passes == 1:
                with create(path) as table:
                    table.put_many([(key, b"guest") for key in KEYS])
            return super().__iter__()

    with abandoned(path) as reader:
        assert reader.get_many(RebuildsWhenHashed(KEYS)) == [b"guest", b"guest"]


def test_readers_of_a_table_with_a_damaged_header_follow_too(tmp_path):
    with abandoned(path := tmp_path / "rights") as reader:
        with path.open("r+b") as file:
            file.write(b"damage")
        with pytest.raises(TableRefused):
            open_table(path)
        with create(path):
            assert reader.get(b"alice") is None


def test_a_rebuild_that_ends_before_its_rename_leaves_readers_working(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with abandoned(path := tmp_path / "rights") as reader:
        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", interrupt)
            with pytest.raises(KeyboardInterrupt):
                create(path)
        assert reader.get(b"alice") == b"admin"
        with create(path):
            assert len(reader) == 0


def test_a_rebuild_that_ends_before_its_rename_keeps_the_checkpoint(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with create(path := tmp_path / "rights") as table:
        table.checkpoint(b"note")
    monkeypatch.setattr(Path, "rename", interrupt)
    with pytest.raises(KeyboardInterrupt):
        create(path)
    table, note = open_table(path)
    table.close()
    assert note == b"note"


def test_readers_follow_a_table_that_is_deleted_and_then_rebuilt(tmp_path, monkeypatch):
    monkeypatch.setattr(table_module, "_PATH_CHECK_INTERVAL", 0)
    with abandoned(path := tmp_path / "rights") as reader:
        path.unlink()
        assert reader.get(b"alice") == b"admin"
        with create(path):
            assert reader.get(b"alice") is None


def test_a_rebuild_leaves_a_backup_by_hard_link_whole(tmp_path):
    with create(path := tmp_path / "rights") as table:
        table.put(b"alice", b"admin")
        table.checkpoint()
    os.link(path, tmp_path / "backup")
    with read_table(path) as reader, create(path):
        until(lambda: len(reader) == 0, "the reader still has the former table")
    with open_table(tmp_path / "backup")[0] as backup:
        assert backup.get(b"alice") == b"admin"


def test_another_file_with_a_second_name_is_not_marked(tmp_path):
    (path := tmp_path / "rights").write_bytes(text := b"no table" * 100)
    os.link(path, tmp_path / "copy")
    create(path).close()
    assert (tmp_path / "copy").read_bytes() == text


def test_a_path_may_be_a_string_and_outlasts_a_change_of_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with create("rights") as table:
        table.checkpoint(b"note")
    table, note = open_table("rights")
    with table, read_table("rights") as reader:
        monkeypatch.chdir(tmp_path.parent)
        table.grow()
        table.put(b"alice", b"guest")
        assert (note, reader.get(b"alice")) == (b"note", b"guest")


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"layout": "robin_hood"}, "choose one of robin-hood, hopscotch, cuckoo"),
        ({"secret": b"password"}, "must have 16 bytes, not 8"),
    ],
)
def test_a_rebuild_with_a_wrong_argument_leaves_the_table(tmp_path, mistake, message):
    with create(path := tmp_path / "rights") as table:
        table.put(b"alice", b"admin")
        table.checkpoint()
    arguments = {"layout": "robin-hood", "slots": 16, "key_size": 5, "value_size": 5}
    with pytest.raises(ValueError, match=message):
        create_table(path, **arguments | mistake)
    with open_table(path)[0] as table:
        assert table.get(b"alice") == b"admin"


@pytest.mark.parametrize("size", [16, 24, 32])
def test_readers_find_the_keys_of_a_table_with_a_long_secret(tmp_path, size):
    path, secret = tmp_path / "rights", bytes(range(size))
    with create_table(path, "cuckoo", slots=16, key_size=5, value_size=5, secret=secret) as table:
        table.put(b"alice", b"admin")
        with read_table(path) as reader:
            assert reader.get(b"alice") == b"admin"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_table_can_be_rebuilt_from_an_empty_source(tmp_path, layout):
    with abandoned(path := tmp_path / "rights") as reader, create(path, layout, slots=0) as table:
        assert reader.get(b"alice") is None
        table.grow()
        table.put(b"alice", b"guest")
        assert reader.get(b"alice") == b"guest"

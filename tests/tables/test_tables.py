"""Each layout behaves like a `dict`, and never trusts corrupt or half-written data."""

from __future__ import annotations

import random
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import TableError, TableFull, TableInUse, TableRefused, UsageError
from ciphermq.tables import LAYOUTS, HashTable, create_table, hopscotch, open_table, read_table
from ciphermq.tables.hashing import KeyHash
from support.waiting import TIMEOUT

HERE = Path(__file__).parent
SECRET = bytes(range(16))
each_layout = pytest.mark.parametrize("layout", LAYOUTS)


def table(path: Path, layout: str, slots: int, key_size: int = 16) -> HashTable:
    return create_table(path, layout, slots=slots, key_size=key_size, value_size=4, secret=SECRET)


def key(number: int, size: int = 16) -> bytes:
    return number.to_bytes(size, "big")


def value(number: int) -> bytes:
    return number.to_bytes(4, "big")


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.integers(0, 40), st.integers(0, 9)),
        st.tuples(st.just("delete"), st.integers(0, 40), st.just(0)),
        st.tuples(st.sampled_from(["grow", "reopen"]), st.just(0), st.just(0)),
        st.tuples(st.just("put many"), st.integers(0, 20), st.integers(1, 20)),
    ),
    max_size=60,
)


@each_layout
@given(steps=STEPS, key_size=st.sampled_from([1, 16, 21]))
def test_a_table_does_what_a_dict_does(
    layout: str, steps: list[tuple[str, int, int]], key_size: int
) -> None:
    def put(number: int, content: int) -> None:
        try:
            made.put(key(number, key_size), value(content))
        except TableFull:
            assert len(model) >= 8
        else:
            model[key(number, key_size)] = value(content)

    model: dict[bytes, bytes] = {}
    # With the usual neighbourhood, records would hardly ever hop in a small table.
    with (
        mock.patch.object(hopscotch, "_NEIGHBOURHOOD", 8),
        tempfile.TemporaryDirectory() as directory,
    ):
        path = Path(directory, "table")
        made = table(path, layout, 8, key_size)
        reader = read_table(path)
        for step, number, other in steps:
            if step == "put":
                put(number, other)
            elif step == "put many":
                for each in range(number, number + other):
                    put(each, other)
            elif step == "delete":
                gone = model.pop(key(number, key_size), None)
                assert made.delete(key(number, key_size)) == (gone is not None)
            elif step == "grow":
                made.grow(made.slots + 8)
            else:
                made.checkpoint(bytes([number]))
                made.close()
                made, note = open_table(path)
                assert note == bytes([number])
            assert len(made) == len(model)
        keys = [key(number, key_size) for number in range(42)]
        expected = [model.get(each) for each in keys]
        assert dict(made.items()) == dict(reader.items()) == model
        assert made.get_many(keys) == reader.get_many(keys) == expected
        assert [made.get(each) for each in keys] == [reader.get(each) for each in keys] == expected
        made.close()
        reader.close()


@each_layout
def test_a_table_that_is_95_percent_full_finds_all(layout: str, tmp_path: Path) -> None:
    chosen = random.Random(1)
    keys = [chosen.randbytes(16) for _ in range(3800)]
    with table(tmp_path / "table", layout, 4000) as made:
        made.put_many([(each, each[:4]) for each in keys])
        assert made.get_many(keys) == [each[:4] for each in keys]
        # A long-lived table has contained many more keys than it contains now.
        for _ in range(3):
            chosen.shuffle(keys)
            for at in range(1000):
                assert made.delete(keys[at])
                keys[at] = chosen.randbytes(16)
                made.put(keys[at], keys[at][:4])
        assert dict(made.items()) == {each: each[:4] for each in keys}
        assert made.get_many([chosen.randbytes(16) for _ in range(100)]) == [None] * 100


@each_layout
def test_whole_keys_are_compared(
    layout: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KeyHash, "one", lambda _self, _key: bytes(16))
    with table(tmp_path / "table", layout, 64) as made:
        with pytest.raises(TableFull):
            for number in range(1000):
                made.put(key(number), value(number))
        there = len(made)
        assert 8 <= there < 1000
        for number in range(there):
            assert made.get(key(number)) == value(number)
        assert made.get(key(there)) is None
        assert made.delete(key(3))
        assert [made.get(key(number)) for number in (2, 3, 4)] == [value(2), None, value(4)]


def test_the_hash_depends_on_the_whole_key_and_on_the_secret() -> None:
    for size in (1, 16, 21, 40):
        keys = [bytes(size), *(bytes([0] * at + [1] + [0] * (size - at - 1)) for at in range(size))]
        hashes = KeyHash(SECRET, size).many(keys)
        assert [KeyHash(SECRET, size).one(each) for each in keys] == hashes
        assert len({*hashes, *KeyHash(bytes(16), size).many(keys)}) == 2 * len(keys)


# --- damage and kills -------------------------------------------------------------------------


@pytest.fixture(params=LAYOUTS)
def stored(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A table after a checkpoint."""
    monkeypatch.setattr(hopscotch, "_NEIGHBOURHOOD", 16)
    path = tmp_path / "table"
    with table(path, request.param, 16) as made:
        for number in range(12):
            made.put(key(number), value(number))
        made.checkpoint(b"a note")
    return path


@pytest.mark.extended
def test_every_flipped_byte_is_noticed(stored: Path) -> None:
    good = stored.read_bytes()
    open_table(stored)[0].close()
    with stored.open("r+b", buffering=0) as file:
        for at, byte in enumerate(good):
            file.seek(at)
            file.write(bytes([byte ^ 1 << at % 8]))
            with pytest.raises(TableRefused):
                open_table(stored)
            file.seek(at)
            file.write(bytes([byte]))
    assert open_table(stored)[1] == b"a note"


def test_a_reader_gives_no_damaged_value(stored: Path) -> None:
    good = stored.read_bytes()
    refused = 0
    with read_table(stored) as reader, stored.open("r+b", buffering=0) as file:
        for at in range(4096, len(good)):
            file.seek(at)
            file.write(bytes([good[at] ^ 1 << at % 8]))
            for number in range(12):
                try:
                    assert reader.get(key(number)) in {value(number), None}
                except TableRefused:
                    refused += 1
            file.seek(at)
            file.write(good[at : at + 1])
    assert refused == 12 * (16 + 4 + 4)  # each byte of each record


@pytest.mark.parametrize("size", [0, 10, 4096, -1])
def test_a_file_of_another_size_is_refused(stored: Path, size: int) -> None:
    good = stored.read_bytes()
    stored.write_bytes(good[:size])
    for opened in (open_table, read_table):
        with pytest.raises(TableRefused):
            opened(stored)
    stored.write_bytes(good + b"\0")
    with pytest.raises(TableRefused):
        open_table(stored)


def test_a_table_is_refused_when_it_was_changed_after_its_checkpoint(stored: Path) -> None:
    made, _ = open_table(stored)
    assert made.get(key(1)) == value(1)
    made.close()
    made, _ = open_table(stored)  # reading changes nothing
    made.put(key(1), value(2))
    made.close()
    with pytest.raises(TableRefused, match="checkpoint"):
        open_table(stored)


@pytest.mark.extended
@each_layout
def test_a_writer_killed_at_any_step_leaves_nothing_half_done(layout: str, tmp_path: Path) -> None:
    command = [sys.executable, HERE / "killed_writer.py", layout, tmp_path / "table"]
    said = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert said.returncode == 0, said.stderr
    kills, refused, opened = map(int, said.stdout.split())
    assert kills > 100
    assert refused
    assert opened


@pytest.mark.extended
@each_layout
def test_readers_in_other_processes_see_whole_values(layout: str, tmp_path: Path) -> None:
    path = tmp_path / "table"
    with table(path, layout, 256) as made:
        for number in range(100):
            made.put(key(number), value(number))
        made.put(key(1000), bytes(4))
        command = [sys.executable, HERE / "reading.py", path]
        readers = [
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            for _ in range(2)
        ]
        written = 0
        while any(reader.poll() is None for reader in readers):
            # Other keys come and go, so that records move. One value changes all the time.
            written += 1
            made.put(key(1000), bytes([written % 256]) * 4)
            made.put(key(100 + written % 140), value(0))
            made.delete(key(100 + written * 7 % 140))
            if written % 100 == 0:
                time.sleep(0.001)  # on a single core, readers need time to run between changes
            if written % 2000 == 0 and made.slots < 4096:
                made.grow()
        for reader in readers:
            _, complaints = reader.communicate()
            assert reader.returncode == 0, complaints


# --- use --------------------------------------------------------------------------------------


def test_one_process_writes(stored: Path) -> None:
    made, _ = open_table(stored)
    with pytest.raises(TableInUse):
        open_table(stored)
    with pytest.raises(TableInUse):
        table(stored, "cuckoo", 8)
    with read_table(stored) as reader:
        assert reader.has_writer
        changes = reader.changes
        made.grow()
        made.put(key(1), value(7))
        assert reader.changes != changes
        assert reader.get(key(1)) == value(7)
        assert reader.has_writer
        made.checkpoint()
        made.close()
        assert not reader.has_writer
    open_table(stored)[0].close()


def test_a_table_needs_its_whole_space_at_once(tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    with table(tmp_path / "table", "hopscotch", 100) as made:
        made.put(key(1), value(1))
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, before[1]))
        try:
            with pytest.raises(OSError, match="large"):
                made.grow(100_000)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)
        assert made.get(key(1)) == value(1)
        assert [each.name for each in tmp_path.iterdir()] == ["table"]


def test_sizes_are_checked(tmp_path: Path) -> None:
    with table(tmp_path / "table", "cuckoo", 8) as made:
        for wrong in (lambda: made.put(b"1", value(1)), lambda: made.put(key(1), b"1")):
            with pytest.raises(UsageError, match="bytes each"):
                wrong()
        with pytest.raises(UsageError, match="bytes each"):
            made.get(b"1")
        with pytest.raises(UsageError, match="4096"):
            made.checkpoint(bytes(4096))
        assert len(made) == 0


def test_a_reader_does_not_wait_for_a_dead_writer(tmp_path: Path) -> None:
    made = table(tmp_path / "table", "cuckoo", 8)
    with read_table(tmp_path / "table", patience=0.01) as reader:
        made._file.counters[0] += 1
        with pytest.raises(TableError, match="writer"):
            reader.get(key(1))
    made.close()

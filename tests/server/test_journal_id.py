"""The id of a journal."""

from __future__ import annotations

import pytest

from ciphermq.errors import JournalFailed
from ciphermq.server.journal import Journal
from ciphermq.server.storage.marker import journal_id

pytestmark = pytest.mark.extended


def test_an_unreadable_journal_is_an_error_that_names_its_place(tmp_path):
    assert journal_id(tmp_path) == ""
    (tmp_path / "bounds").mkdir()
    with pytest.raises(JournalFailed, match="can't be read") as raised:
        journal_id(tmp_path)
    assert str(tmp_path) in str(raised.value)


def test_an_open_journal_has_the_id_of_its_files(tmp_path):
    """Earlier brokers read the id from the files, and an upgrade must keep the store id."""
    found = set()
    for _ in range(2):
        journal = Journal(tmp_path, reserve=0)
        journal.open(lambda *_: None)
        found |= {journal.identity, journal_id(tmp_path)}
        journal.close()
    assert [len(each) for each in found] == [32]

"""The id of a journal whose files can't be read."""

from __future__ import annotations

import pytest

from ciphermq.errors import JournalFailed
from ciphermq.server.storage.marker import journal_id


def test_an_unreadable_journal_is_an_error_that_names_its_place(tmp_path):
    assert journal_id(tmp_path) == ""
    (tmp_path / "bounds").mkdir()
    with pytest.raises(JournalFailed, match="can't be read") as raised:
        journal_id(tmp_path)
    assert str(tmp_path) in str(raised.value)

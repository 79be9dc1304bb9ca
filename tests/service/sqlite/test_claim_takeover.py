"""A worker that can't check the file of renewals takes an expired claim only if the error lasts."""

from __future__ import annotations

import errno

import pytest

from ciphermq._common import system
from ciphermq.service.sqlite.claims import SqliteClaims


@pytest.mark.parametrize(
    ("code", "waits"), [(errno.ENOLCK, True), (errno.EMFILE, True), (errno.ENOTSUP, False)]
)
def test_a_shortage_counts_as_a_renewal(tmp_path, monkeypatch, code, waits):
    def refuse(descriptor, mode):
        raise OSError(code, "refused")

    claims = SqliteClaims(lambda: tmp_path / "shop.db", None, None)
    assert not claims._is_any_renewing()
    monkeypatch.setattr(system, "flock", refuse)
    assert claims._is_any_renewing() == waits

"""Whoever can write to an Outbox's database may stop its relay, but only with an error of ours."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fuzz.outcome import check
from fuzz.target import load
from fuzz.targets import outbox

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("table", outbox.TABLES)
def test_an_extreme_value_in_any_column_has_an_allowed_outcome(table: str) -> None:
    target = replace(load("outbox"), max_cpu=120)
    for data in outbox.extremes(table):
        finding = check(target, data)
        assert finding is None, f"{finding.report}\nThe input: {data!r}"

"""The benchmarks print tables for the manual, and say on which file system they have measured."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from bench.__main__ import TOPICS
from bench.helpers import machine, markdown
from bench.helpers.everyday_ends import Extent, _in_loops
from support.user.bench_tables import assert_as_in_the_manual

pytestmark = pytest.mark.long


def test_every_topic_formats_its_result() -> None:
    assert [name for name, topic in TOPICS.items() if not hasattr(topic.module, "table")] == []


def test_a_table_matches_the_manual_only_with_all_its_rows() -> None:
    results = [{"sent": 656, "handled": 287}, {"sent": 1301, "handled": 594}]
    printed = TOPICS["journal-modes"].module.table({"results": results})
    assert "| sent | 656 | 1,301 |" in printed
    assert_as_in_the_manual("journal-modes", printed)
    with pytest.raises(AssertionError):
        assert_as_in_the_manual("journal-modes", printed.rpartition("\n")[0])


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (0.094, "0.094"), (1, "1.0"), (9.97, "10"), (36.4, "36"), (1234.5678, "1,235")],
)
def test_a_number_keeps_two_digits_and_all_whole_ones(value: float, text: str) -> None:
    assert markdown.number(value) == text


def test_a_table_of_any_metrics_has_a_row_for_each() -> None:
    columns = {"one": {"per_second": 1200, "cpu": {"broker": 1.5}}, "two": {"rounds": [1, 2]}}
    assert markdown.side_by_side(columns).splitlines() == [
        "| | one | two |",
        "| --- | --- | --- |",
        "| per second | 1,200 | |",
        "| cpu: broker | 1.5 | |",
        "| rounds | | 1; 2 |",
    ]


def test_a_table_shows_a_metric_that_is_text() -> None:
    results = [{"catalog": "sqlite", "inbox": "none", "messages": 5000}]
    assert TOPICS["catalogs"].module.table({"results": results}).splitlines() == [
        "| | catalog: sqlite |",
        "| --- | --- |",
        "| inbox | none |",
        "| messages | 5,000 |",
    ]


@pytest.mark.parametrize(("at_once", "messages"), [(1, 7), (50, 7), (50, 120)])
def test_concurrent_senders_send_exactly_the_given_count(at_once: int, messages: int) -> None:
    found = asyncio.run(_in_loops(lambda _: asyncio.sleep(0), at_once, Extent(0, messages)))
    assert found["messages"] == messages


def test_the_caption_says_whether_the_file_system_has_a_journal(tmp_path: Path) -> None:
    about = machine.describe(tmp_path) | {"filesystem": "ext4"}
    for journal, words in [(True, "ext4 with a"), (False, "ext4 without a"), (None, "unknown")]:
        assert words in machine.caption(about | {"filesystem_has_journal": journal})
    assert machine.has_journal(Path("/proc")) is None

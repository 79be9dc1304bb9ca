"""The help of the benchmarks names the options that each one looks at."""

from __future__ import annotations

import inspect
import re

import pytest

from bench.__main__ import TOPICS, explained


@pytest.mark.parametrize("name", TOPICS)
def test_the_options_that_count(name: str) -> None:
    topic = TOPICS[name]
    read = set(re.findall(r"\boptions\.(\w+)", inspect.getsource(topic.module)))
    assert set(topic.counts) == read
    for words in ([], [name]):
        assert topic.costs in explained(words)

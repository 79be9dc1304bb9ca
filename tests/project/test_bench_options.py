"""The help of the benchmarks names the options that each one looks at."""

from __future__ import annotations

import inspect
import re

import pytest

from bench.__main__ import TOPICS, explained
from bench.helpers import drivers

pytestmark = pytest.mark.long

PARTS = {"transactions": [drivers]}
"""The other modules to which a topic passes its options."""


@pytest.mark.parametrize("name", TOPICS)
def test_each_topic_lists_exactly_the_options_that_it_reads(name: str) -> None:
    topic = TOPICS[name]
    modules = [topic.module, *PARTS.get(name, ())]
    read = set(re.findall(r"\boptions\.(\w+)", "".join(map(inspect.getsource, modules))))
    assert set(topic.counts) == read
    for words in ([], [name]):
        assert topic.costs in explained(words)

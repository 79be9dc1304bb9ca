"""``--part`` takes several parts, so that machines can share the suite."""

from __future__ import annotations

from argparse import ArgumentTypeError
from collections import Counter

import pytest

from support.suite import parts


@pytest.mark.extended
def test_some_parts_and_the_others_run_each_test_once(request: pytest.FixtureRequest) -> None:
    some = parts.parse("core, django v1")
    others = set(parts.PARTS) - set(some)
    run = [
        item
        for wanted in (some, others)
        for item in parts.selected(request.session.items, wanted)
        if not parts.is_left_out(item.path, wanted)
    ]
    assert Counter(run) == Counter(request.session.items)


def test_only_the_named_parts_are_collected() -> None:
    wanted = parts.parse("project,zmq")
    folders = ["client", "manual", "proxy", "zmq"]  # the first has tests with `needs("zmq")`
    assert [name for name in folders if parts.is_left_out(parts.TESTS / name, wanted)] == ["proxy"]


@pytest.mark.parametrize("text", ["", ",", "core,clutser"])
def test_an_unknown_part_is_refused(text: str) -> None:
    with pytest.raises(ArgumentTypeError, match="cluster"):
        parts.parse(text)

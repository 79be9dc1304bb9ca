"""Another program's message must not stop its queue, whatever its headers are."""

from __future__ import annotations

from typing import Any

import pytest
from pamqp import decode, encode
from pamqp.commands import Basic

from ciphermq.cluster.engine import messages

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(b'{"sender": "al\xffce"}', id="not UTF-8"),
        pytest.param('{"unknown": ' + "[" * 100_000, id="deeply nested"),
    ],
)
def test_a_state_that_cannot_be_decoded_is_none(text: str | bytes) -> None:
    assert messages.read(Basic.Properties(headers={messages.HEADER: text})) is None


def nested(depth: int) -> list:
    value: list = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    "value",
    [1e300, b"\xff", nested(decode.MAX_NESTING_DEPTH - 2)],
    ids=["large double", "not UTF-8", "deepest nesting"],
)
def test_a_header_that_can_be_read_is_written_again(value: Any) -> None:
    headers = {"odd": value, "plain": 1}
    kept = messages.foreign_properties(Basic.Properties(headers=headers), "id")
    assert decode.field_table(encode.field_table(kept.headers))[1] == headers

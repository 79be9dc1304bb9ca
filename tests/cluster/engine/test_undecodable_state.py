"""Another program's message must not stop its queue, whatever its headers are."""

from __future__ import annotations

import pytest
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


@pytest.mark.parametrize("value", [1e300, nested(2000)], ids=["large double", "deeply nested"])
def test_a_header_that_cannot_be_written_again_is_left_out(value: object) -> None:
    found = Basic.Properties(headers={"odd": value, "plain": 1})
    assert messages.foreign_properties(found, "id").headers == {"plain": 1}

"""A message whose state can't be decoded is another program's, and must not stop its queue."""

from __future__ import annotations

import pytest
from pamqp.commands import Basic

from ciphermq.cluster.engine import messages


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(b'{"sender": "al\xffce"}', id="not UTF-8"),
        pytest.param('{"unknown": ' + "[" * 100_000, id="deeply nested"),
    ],
)
def test_a_state_that_can_not_be_decoded_is_none(text: str | bytes) -> None:
    assert messages.read(Basic.Properties(headers={messages.HEADER: text})) is None

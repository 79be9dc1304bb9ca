"""A peer's text can't begin a line or control a terminal."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from ciphermq._common.escaping import printable
from ciphermq.errors import NotFound, refusal


def test_only_control_characters_are_escaped() -> None:
    assert printable("grün\n\x1b[2J\u2028") == r"grün\n\x1b[2J\u2028"


@given(st.text())
@example("one\ntwo")
def test_a_brokers_refusal_is_escaped_like_other_text(text: str) -> None:
    """The errors module can't import `printable`, and has its own copy."""
    assert str(refusal(NotFound.code, text)) == printable(text)

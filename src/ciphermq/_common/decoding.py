"""What the decoders of JSON, msgpack and TOML raise for bad input."""

from __future__ import annotations

from typing import Final

import msgspec

UNDECODABLE: Final = (msgspec.MsgspecError, ValueError, RecursionError)
"""Catch these, and not only a decoder's own error: text that is not UTF-8 and a number of thousands
of digits raise a plain `ValueError`, and deep nesting raises `RecursionError`, even in a member
that is ignored."""

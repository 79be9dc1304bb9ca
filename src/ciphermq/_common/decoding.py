"""The exceptions that the decoders of JSON, msgpack and TOML raise for bad input."""

from __future__ import annotations

from typing import Final

import msgspec

UNDECODABLE: Final = (msgspec.MsgspecError, ValueError, RecursionError)
"""The exceptions to catch around a decoder. Catching only the decoder's own error class is not
enough. Text that is not UTF-8, and a number with thousands of digits, raise a plain `ValueError`.
Deep nesting raises `RecursionError`, even inside a field that is ignored.
"""

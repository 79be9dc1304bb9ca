"""Splits a JSON object or array into its parts, which stay JSON text so no number is rounded."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

type Parts = dict[str, bytes] | list[bytes] | None
type Path = tuple[str | int, ...]

_SHALLOW: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw])


def split(data: bytes) -> Parts:
    """Return the members of an object, the items of an array, or None for any other value."""
    try:
        found: Any = _SHALLOW.decode(data)
        text: Any = bytes
    except msgspec.ValidationError:
        return None
    except msgspec.DecodeError:
        # msgspec doesn't parse NaN or Infinity, but a pydantic model can be set to write them. If
        # they may be the cause of the error, fall back to the standard library's parser.
        if b"NaN" not in data and b"Infinity" not in data:
            raise
        found, text = json.loads(data), lambda part: json.dumps(part).encode()
    if isinstance(found, dict):
        return {key: text(part) for key, part in found.items()}
    return [text(part) for part in found] if isinstance(found, list) else None


def join(parts: Mapping[str, bytes] | list[bytes]) -> bytes:
    """Return the JSON object or array with these parts. This is the reverse of `split`."""
    if isinstance(parts, list):
        return b"[%b]" % b",".join(parts)
    return msgspec.json.encode({key: msgspec.Raw(part) for key, part in parts.items()})


def find(parts: Parts, paths: Iterable[Path]) -> bytes | None:
    """Return the JSON text at the first of `paths` that exists in `parts`, or None."""
    for first, *rest in paths:
        try:
            part: bytes = parts[first]  # type: ignore[index]
        except LookupError, TypeError:
            continue
        if (found := find(split(part), [tuple(rest)]) if rest else part) is not None:
            return found
    return None

"""Makes the payload for a value that a service sends, and refuses one that would arrive changed."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from ciphermq.errors import UsageError
from ciphermq.protocol.message import Payload

_JSON: Final = "application/json"
_MASK: Final = b'"**********"'
"""What pydantic writes for a secret."""


class _NotPreserved(Exception):
    """The receiver would get another value. The text says why, and doesn't quote the value."""


def encode(value: object) -> tuple[Payload, str | None]:
    """The payload for `value`, and its media type."""
    if isinstance(value, str | bytes | bytearray | memoryview):
        return value, None
    name = type(value).__name__
    try:
        data = _dump(value)
        _check(value, _marks(data), data)
    except _NotPreserved as error:
        raise UsageError(f"this {name} would not arrive as it is: {error}") from None
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as error:
        raise UsageError(
            f"this {name} can't be sent as JSON: send bytes, text, or a dataclass, "
            "msgspec or pydantic object whose fields JSON can hold"
        ) from error
    return data, _JSON


def _dump(value: Any) -> bytes:
    if _is_pydantic(value):
        write = value.__pydantic_serializer__.to_json
        # pydantic's warnings quote values.
        return bytes(write(value, by_alias=True, round_trip=True, warnings=False))
    return _dump_part(value)


def _dump_part(value: object) -> bytes:
    """The JSON of a value inside another. msgspec writes each dataclass itself, without aliases."""
    return msgspec.json.encode(value, enc_hook=_dump_model)


def _dump_model(value: object) -> msgspec.Raw:
    if not _is_pydantic(value):
        raise TypeError(f"JSON has no {type(value).__name__}")
    return msgspec.Raw(_dump(value))


def _is_pydantic(value: object) -> bool:
    return hasattr(type(value), "__pydantic_validator__") and (
        hasattr(value, "model_dump") or dataclasses.is_dataclass(value)
    )


def _marks(data: bytes) -> set[bytes]:
    """Which replacements for a value this JSON has."""
    return {each for each in (b"null", _MASK) if each in data}


def _check(value: Any, marks: set[bytes], data: bytes | None = None) -> None:
    """Raise `_NotPreserved` for a part of `value` that JSON has changed.

    `marks`: those of the JSON around it. `data`: its own JSON, if it is the outermost value.
    """
    if isinstance(value, float):
        if not math.isfinite(value) and b"null" in marks:
            raise _NotPreserved("JSON has no NaN and no infinity")
    elif _is_pydantic(value):
        own = data or _dump_part(value)
        _check(fields := _fields(value), _marks(own))
        _check_read_back(value, fields, own)
    elif hasattr(value, "get_secret_value"):
        if _MASK in marks:
            raise _NotPreserved(
                f"pydantic writes a {type(value).__name__} as asterisks. Give the field a "
                "`field_serializer` that returns `get_secret_value()`"
            )
    else:
        for part in _parts(value):
            if not isinstance(part, str | int):
                _check(part, marks)


def _parts(value: Any) -> Iterable[object]:
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if dataclasses.is_dataclass(value):
        return [getattr(value, each.name, None) for each in dataclasses.fields(value)]
    return ()


def _fields(model: Any) -> object:
    return model.__pydantic_serializer__.to_python(model, round_trip=True, warnings=False)


def _check_read_back(model: Any, fields: object, data: bytes) -> None:
    """Aliases, serialisers and validators can make a model read another value than it wrote."""
    try:
        again = model.__pydantic_validator__.validate_json(data)
        # A field of type `Any` comes back as JSON has it: a UUID as text, say.
        is_same = _fields(again) == fields or _content(again) == _content(model)
    except Exception:  # noqa: BLE001 - a validator may raise anything, and may quote the value
        is_same = False
    if not is_same:
        raise _NotPreserved(
            f"{type(model).__name__} reads other values from its own JSON. Check its aliases, "
            'serialisers and validators, or send `model_dump(mode="json")`'
        )


def _content(model: object) -> object:
    return _unordered(msgspec.json.decode(_dump(model)))


def _unordered(value: object) -> object:
    """Decoded JSON without the order of its arrays, in which equal sets can differ."""
    if isinstance(value, dict):
        return frozenset((key, _unordered(each)) for key, each in value.items())
    if isinstance(value, list):
        return frozenset(Counter(map(_unordered, value)).items())
    return value

"""Makes the payload for a value that a service sends, and refuses one that would arrive changed.

The check is to read the JSON as a handler would, and to compare. A list or a dict has no annotation
to go by, so each object in it is checked as its own class.
"""

from __future__ import annotations

import copy
import math
import typing
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from ciphermq.errors import UsageError
from ciphermq.protocol.message import Payload
from ciphermq.service.typed import records
from ciphermq.service.typed.comparing import difference
from ciphermq.service.typed.misfits import Ambiguous, Misfit, misfit_of
from ciphermq.service.typed.reading import reader_for
from ciphermq.service.typed.shapes import SCALARS, Kind, TypeShape, class_shape
from ciphermq.service.typed.unions import TAG_REMEDY
from ciphermq.service.typed.writing import Unwritable, parts_of, write, write_part

_JSON: Final = "application/json"
_MASK: Final = b'"**********"'
"""What pydantic writes for a secret."""

_REMEDY: Final = (
    "give each field a value of its annotated type, and check the class's aliases, serialisers, "
    "validators and `__post_init__`: they run again when it arrives. Or send a dict"
)


class _NotPreserved(Exception):
    """The receiver would get another value. The text says why, and doesn't quote the value."""


def encode(value: object) -> tuple[Payload, str | None]:
    """The payload for `value`, and its media type."""
    if isinstance(value, str | bytes | bytearray | memoryview):
        return value, None
    name = type(value).__name__
    try:
        data = write(value)
        _check_replacements(value, data)
        _check_read_back(value, data)
    except _NotPreserved as error:
        raise UsageError(f"this {name} would not arrive as it is: {error}") from None
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as error:
        is_inside = isinstance(error, Unwritable) and str(error) != name
        part = f", since it has a {error}" if is_inside else ""
        raise UsageError(
            f"this {name} can't be sent as JSON{part}: send bytes, text, or a dataclass, "
            "msgspec or pydantic object whose fields JSON can hold"
        ) from error
    return data, _JSON


def _check_replacements(value: Any, data: bytes) -> None:
    """Refuse what is written as `null` or as asterisks, even in a field of type `Any`."""
    if b"null" not in data and _MASK not in data:
        return
    if class_shape(value.__class__).is_pydantic_class:
        value = value.__pydantic_serializer__.to_python(value, round_trip=True, warnings=False)
    _find_replaced(value, has_null=b"null" in data, has_mask=_MASK in data)


def _find_replaced(value: Any, *, has_null: bool, has_mask: bool) -> None:
    if isinstance(value, float):
        if has_null and not math.isfinite(value):
            raise _NotPreserved("JSON has no NaN and no infinity")
    elif class_shape(value.__class__).is_pydantic_class:
        _check_replacements(value, write_part(value))  # it may have its own way to write them
    elif hasattr(value, "get_secret_value"):
        if has_mask:
            raise _NotPreserved(
                f"pydantic writes a {type(value).__name__} as asterisks. Give the field a "
                "`field_serializer` that returns `get_secret_value()`"
            )
    else:
        for part in parts_of(value):
            if type(part) is float or type(part) not in SCALARS:
                _find_replaced(part, has_null=has_null, has_mask=has_mask)


def _check_read_back(value: Any, data: bytes | None = None) -> None:
    """`data`: the value's JSON, if it is the whole payload."""
    shape = class_shape(value.__class__)
    if shape.kind is Kind.RECORD and hasattr(value, "__orig_class__"):  # made as `Box[Order](...)`
        with suppress(TypeError):  # an argument has no hash
            shape = class_shape(value.__orig_class__)
    # A time or an enum inside a dict arrives as JSON has it.
    is_named = shape.kind is Kind.RECORD or (data is not None and shape.kind is Kind.VALUE)
    if not is_named or (read := _reader(shape)) is None:
        for part in parts_of(value):
            if type(part) not in SCALARS:
                _check_read_back(part)
        return
    try:
        found = difference(value, read(value, data or write_part(value)), shape, write_part)
    except Misfit as misfit:
        found = misfit
    if found is not None:
        remedy = TAG_REMEDY if isinstance(found, Ambiguous) else _REMEDY
        raise _NotPreserved(f"{found}. To send it, {remedy}")


@lru_cache(maxsize=1024)
def _reader(shape: TypeShape) -> Callable[[Any, bytes], Any] | None:
    """Makes a value again from its JSON. None if no handler can name the class."""
    try:
        if getattr(shape.annotation, "__parameters__", ()) and not shape.is_pydantic_class:
            return _generic_reader(shape)
        read = reader_for(shape)
    except TypeError:
        return None
    return lambda _, data: read(data)


def _generic_reader(shape: TypeShape) -> Callable[[Any, bytes], Any]:
    """A `Box` doesn't say which `Box[T]` its handler names, so what `T` holds is checked alone."""
    readers = {
        field.name: None if _has_type_variable(part) else reader_for(part)
        for field, part in zip(shape.fields, shape.parts, strict=True)
    }

    has_hooks = hasattr(shape.cls, "__post_init__") or hasattr(shape.cls, "__attrs_attrs__")

    def read(value: Any, _: bytes) -> Any:
        values = {name: getattr(value, name, msgspec.UNSET) for name in readers}
        for name, read_field in readers.items():
            try:
                if read_field is None:
                    _check_read_back(values[name])
                    if has_hooks:  # they must not change the sender's own objects
                        values[name] = _copy(values[name])
                elif values[name] is not msgspec.UNSET:
                    values[name] = read_field(write_part(values[name]))
            except Misfit as misfit:
                raise misfit.inside(shape, name) from None
        try:
            return records.build(shape.cls, values)
        except Exception as error:  # noqa: BLE001 - `__post_init__` may raise anything
            raise misfit_of(error, shape) from None

    return read


def _copy(value: Any) -> Any:
    try:
        return copy.deepcopy(value)
    except TypeError:  # a `memoryview`, say
        return msgspec.json.decode(write_part(value))


def _has_type_variable(shape: TypeShape) -> bool:
    return any(isinstance(each.annotation, typing.TypeVar) for each in shape.walk())

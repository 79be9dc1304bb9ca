"""Writes a value's JSON: pydantic writes its own classes, and msgspec writes everything else.

Running services and stored messages rely on this exact JSON, so it must not change.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from ciphermq.service.typed import columns, documents, records
from ciphermq.service.typed.comparing import difference
from ciphermq.service.typed.shapes import SCALARS, class_shape

_COLLECTIONS: Final = (list, tuple, set, frozenset)


def write(value: Any) -> bytes:
    """Return a value's JSON.

    Raises `TypeError`, `ValueError` or `RecursionError` if the value can't be written as JSON.
    """
    if class_shape(value.__class__).is_pydantic_class:
        return _with_computed_fields(value, _by_pydantic(value))
    return write_part(value)


def write_lossless(value: Any) -> bytes:
    """Return the same JSON as `write`, for a value that the module `lossless` has accepted.

    Such a value has no dataclass of pydantic to search for, and no computed field to add.
    """
    return _LOSSLESS_ENCODER.encode(value)


def write_part(value: Any) -> bytes:
    """Return the JSON that a value gets when it is inside a list, a dict or a plain dataclass."""
    # Searching a value for pydantic's dataclasses takes far longer than writing it.
    return _ENCODER.encode(_prepared(value) if "pydantic.dataclasses" in sys.modules else value)


def parts_of(value: Any) -> Collection[Any]:
    """Return the values directly inside a container or a class with fields."""
    if names := records.field_names(value.__class__):
        return [getattr(value, name, None) for name in names]
    if isinstance(value, _COLLECTIONS):
        return value
    return value.values() if isinstance(value, Mapping) else ()


def _by_pydantic(value: Any, *, round_trip: bool = True) -> bytes:
    # Turn off pydantic's warnings, because they would quote the payload's values.
    to_json = value.__pydantic_serializer__.to_json
    return bytes(to_json(value, by_alias=True, round_trip=round_trip, warnings=False))


class Unwritable(TypeError):
    """A value's class can't be written as JSON. The error's text is the class's name."""


def _write_model(write_json: Callable[[Any], bytes], value: Any) -> msgspec.Raw | str:
    if isinstance(value, str):  # a subclass, such as Django's `SafeString`
        return str.__str__(value)
    if not records.is_pydantic(type(value)):
        raise Unwritable(type(value).__name__)
    return msgspec.Raw(write_json(value))


_ENCODER: Final = msgspec.json.Encoder(enc_hook=partial(_write_model, write))
_LOSSLESS_ENCODER: Final = msgspec.json.Encoder(enc_hook=partial(_write_model, _by_pydantic))


def _prepared(value: Any, tries_columns: bool = True) -> Any:
    """Return the value with each pydantic dataclass in it replaced by that object's JSON.

    msgspec calls no encoding hook for dataclasses, so it would otherwise write them like plain
    dataclasses.
    """
    if class_shape(value.__class__).is_pydantic_class:
        return msgspec.Raw(_write_dataclass(value)) if _is_dataclass(value) else value
    parts = parts_of(value)
    if SCALARS.issuperset(map(type, parts)):
        return value
    if tries_columns and len(parts) >= columns.MANY:
        if columns.is_ordinary(value):
            return value
        tries_columns = False  # or each level of a deep value would repeat the work
    new = [each if type(each) in SCALARS else _prepared(each, tries_columns) for each in parts]
    if all(after is before for after, before in zip(new, parts, strict=True)):
        return value
    if isinstance(value, _COLLECTIONS):
        return new
    if isinstance(value, Mapping):
        return dict(zip(value, new, strict=True))
    replaced = copy.copy(value)
    assign: Callable[..., None] = object.__setattr__
    if isinstance(value, msgspec.Struct):
        assign = msgspec.structs.force_setattr
    for name, after, before in zip(records.field_names(value.__class__), new, parts, strict=True):
        if after is not before:
            assign(replaced, name, after)
    return replaced


def _is_dataclass(value: object) -> bool:
    return hasattr(value, "__dataclass_fields__")


def _write_dataclass(value: Any) -> bytes:
    """Return the JSON of a pydantic dataclass that is nested in another value.

    We prefer msgspec's JSON, because receivers expect that form for a dataclass. We use pydantic's
    JSON only if the class can't read the same value back from msgspec's.
    """
    with suppress(TypeError):
        if _is_read_back(value, data := _ENCODER.encode(value)):
            return _with_computed_fields(value, data)
    return write(value)


def _is_read_back(value: Any, data: bytes) -> bool:
    try:
        again = value.__pydantic_validator__.validate_json(data)
        return difference(value, again, class_shape(value.__class__), write_part) is None
    except Exception:  # noqa: BLE001 - a validator may raise anything
        return False


def _with_computed_fields(value: Any, data: bytes) -> bytes:
    """Return `data`, the value's JSON, with pydantic's computed fields added.

    A receiver that uses a different class may need those fields. They are left out if the value's
    own class could then no longer read the same value back.
    """
    try:
        complete = _by_pydantic(value, round_trip=False)
        merged = _merge(value, data, complete, ignores_extra=True)
    except ValueError:  # a property has raised
        return data
    return merged if merged is data or _is_read_back(value, merged) else data


def _merge(value: Any, data: bytes, complete: bytes, *, ignores_extra: bool) -> bytes:
    """Return the JSON `data` with pydantic's computed fields added.

    `data` and `complete` are both the JSON of `value`, but only `complete` has the computed fields.
    A computed field is added only if its class ignores extra fields when it reads JSON.
    """
    if data == complete:
        return data
    cls = type(value)
    if records.is_root_model(cls):
        return _merge(value.root, data, complete, ignores_extra=ignores_extra)
    # Use the class's own pydantic setting for extra fields, if it has settings. A plain dataclass
    # without any inherits them from the model around it, so it keeps the caller's `ignores_extra`.
    if (config := records.pydantic_config(cls)) or records.is_pydantic(cls):
        ignores_extra = config.get("extra") in (None, "ignore")
    ours, theirs = documents.split(data), documents.split(complete)
    if isinstance(ours, list) and isinstance(theirs, list) and isinstance(value, Iterable):
        items = zip(value, ours, theirs, strict=True)
        return documents.join([_merge(*each, ignores_extra=ignores_extra) for each in items])
    if not (isinstance(ours, dict) and isinstance(theirs, dict)):
        return data
    values = _by_key(value, ours)
    for key, text in theirs.items():
        if key in ours:
            ours[key] = _merge(values.get(key), ours[key], text, ignores_extra=ignores_extra)
        elif ignores_extra and key not in values and records.is_record(cls):
            ours[key] = text
    return documents.join(ours)


def _by_key(value: Any, keys: Iterable[str]) -> dict[str, Any]:
    """Return the items or field values of `value`, each under the key that it has in JSON."""
    if isinstance(value, Mapping):
        return dict(zip(keys, value.values(), strict=False))
    found = dict(zip(records.field_names(value.__class__), parts_of(value), strict=False))
    infos = records.pydantic_field_infos(type(value))
    aliases = {it.serialization_alias: name for name, it in infos.items() if it.serialization_alias}
    return found | {alias: found.get(name) for alias, name in aliases.items()}

"""Makes a handler's argument from a payload, as the handler's annotation asks."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Iterator
from operator import attrgetter
from types import UnionType
from typing import Any

import msgspec

from ciphermq.client.receiving.messages import Message
from ciphermq.errors import UsageError

Decoder = Callable[[Message], Any]


def decoder_for(annotation: Any) -> Decoder:
    """The function that makes a handler's argument. Its errors may quote the payload.

    Raises `UsageError` for a type that no payload could fit.
    """
    if annotation is Message:
        return lambda message: message
    if annotation is bytes or annotation is str:
        return attrgetter("payload" if annotation is bytes else "text")
    try:
        parse = _json_parser(annotation)
    except (TypeError, NameError, RuntimeError) as error:
        reason = str(error).partition("\n")[0]
        raise UsageError(
            f"JSON can't be decoded as {annotation!r} ({reason}): annotate the payload with bytes, "
            "str, Message, or a dataclass, msgspec or pydantic type"
        ) from None
    return lambda message: parse(message.payload)


def _json_parser(annotation: Any) -> Callable[[bytes], Any]:
    parts = list(_parts(annotation, set()))
    unions = [records for part in parts if len(records := _records_in_union(part)) > 1]
    for records in unions:
        _check_tagged(records)
    # msgspec would skip pydantic's validators, and has unions only of its own structs.
    if unions or any(map(_is_of_pydantic, parts)):
        from pydantic import TypeAdapter

        adapter = TypeAdapter(annotation)
        adapter.rebuild()  # raises for a name that is not defined
        return adapter.validate_json
    msgspec.json.schema(annotation)  # a decoder refuses an unknown class only at the first message
    return msgspec.json.Decoder(annotation).decode


def _parts(annotation: Any, seen: set[int]) -> Iterator[Any]:
    """The annotation, its arguments, and the types of a dataclass's fields, at any depth."""
    yield annotation
    inner = typing.get_args(annotation)
    if id(annotation) not in seen:
        if hasattr(annotation, "__value__"):  # made by a `type` statement
            seen.add(id(annotation))
            inner += (annotation.__value__,)
        elif isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
            seen.add(id(annotation))
            inner += tuple(typing.get_type_hints(annotation, include_extras=True).values())
    for each in inner:
        yield from _parts(each, seen)


def _is_of_pydantic(part: Any) -> bool:
    kind = part if isinstance(part, type) else type(part)
    is_theirs = kind.__module__.startswith(("pydantic", "annotated_types"))
    return is_theirs or hasattr(kind, "__pydantic_validator__")


def _records_in_union(part: Any) -> list[Any]:
    members = typing.get_args(part) if typing.get_origin(part) in (typing.Union, UnionType) else ()
    classes = (each for each in members if isinstance(each, type))
    return [it for it in classes if dataclasses.is_dataclass(it) or hasattr(it, "model_fields")]


def _check_tagged(records: list[Any]) -> None:
    """Without a tag, `Cancelled(id=1)` could arrive as `Placed(id=1)`."""
    tags = [_literal_fields(each) for each in records]
    for name in set(tags[0]).intersection(*tags):
        values = [value for each in tags for value in each[name]]
        if len(values) == len(set(values)):
            return
    raise UsageError(
        f"nothing tells {' from '.join(each.__name__ for each in records)} in JSON: give each the "
        'same field with another value, such as `kind: Literal["placed"] = "placed"`'
    )


def _literal_fields(record: Any) -> dict[str, tuple[object, ...]]:
    if hasattr(record, "model_fields"):
        types = {name: field.annotation for name, field in record.model_fields.items()}
    else:
        types = typing.get_type_hints(record)
    return {
        name: typing.get_args(kind)
        for name, kind in types.items()
        if typing.get_origin(kind) is typing.Literal
    }

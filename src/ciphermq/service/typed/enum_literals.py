"""Lets pydantic read a `Literal` of an `Enum`'s members from JSON, such as a union's tag.

JSON has the member's value, and pydantic compares that value with the member itself. The two are
equal only if the enum inherits from `str` or `int`. For other enums, this module validates with a
copy of pydantic's schema, which first replaces the value with its member. The application's classes
stay as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_NOT_VALIDATION: Final = ("default", "metadata", "serialization")
"""The keys of a pydantic schema that are copied without looking inside. Their values are the
application's own data, or play no part in validation.
"""


def json_validator(adapter: TypeAdapter[Any]) -> Callable[[bytes], Any]:
    """Return the adapter's `validate_json`, or an equivalent that reads `Literal[Enum.X]` too."""
    from pydantic_core import SchemaValidator

    found: list[Enum] = []
    schema = _reading_members(adapter.core_schema, found)
    if not found:
        return adapter.validate_json
    # By default, pydantic would ignore our copy of a class's schema, and use the class's prebuilt
    # validator.
    return SchemaValidator(schema, _use_prebuilt=False).validate_json


def _reading_members(schema: Any, found: list[Enum]) -> Any:
    """Return a copy of a schema, or of a part of one, that converts enum values to their members.
    Add those members to `found`.
    """
    from pydantic_core import core_schema

    if type(schema) in (list, tuple):
        return type(schema)(_reading_members(each, found) for each in schema)
    if not isinstance(schema, dict):
        return schema
    kind = schema.get("type")
    # A dict without a `type` string is not a schema, but maps field names to schemas. Skip none of
    # its keys, because a field may be named "default".
    skipped = _NOT_VALIDATION if isinstance(kind, str) else ()
    copy = {
        key: value if key in skipped else _reading_members(value, found)
        for key, value in schema.items()
    }
    if kind == "tagged-union":
        for member in _unequal_to_value(schema["choices"]):
            copy["choices"].setdefault(member.value, copy["choices"][member])
    elif kind == "literal" and (members := _unequal_to_value(schema["expected"])):
        found.extend(members)
        reference = copy.pop("ref", None)
        convert = partial(_member_for, members)
        return core_schema.no_info_before_validator_function(convert, copy, ref=reference)
    return copy


def _unequal_to_value(values: Iterable[object]) -> list[Enum]:
    return [each for each in values if isinstance(each, Enum) and each != each.value]


def _member_for(members: list[Enum], value: object) -> object:
    """Return the enum member that has this value, or else `value` itself.

    JSON's `true` doesn't match a member whose value is 1, although Python calls them equal.
    """
    for member in members:
        if member.value == value and isinstance(member.value, bool) == isinstance(value, bool):
            return member
    return value

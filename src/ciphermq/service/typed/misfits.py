"""Explains why a payload doesn't fit its type, without quoting any of its content.

The libraries' errors quote values, dict keys, unknown fields and unknown tags, and a validator's
error may quote anything. So no text is copied from an error. The error is used only to choose among
the names in the expected type and the phrases below.
"""

from __future__ import annotations

import json
import re
import typing
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from ciphermq.service.typed import records
from ciphermq.service.typed.shapes import Kind, TypeShape

MISSING: Final = "missing field"
UNKNOWN_FIELD: Final = "unknown field"
UNKNOWN_TAG: Final = "unknown tag"
WRONG_TYPE: Final = "wrong type"
WRONG_LENGTH: Final = "wrong length"
_INVALID: Final = "invalid value"
_MALFORMED: Final = "malformed JSON"
_TOO_DEEP: Final = "nested too deeply"

_MSGSPEC: Final = {
    r"Object missing required field": MISSING,
    r"Object contains unknown field": UNKNOWN_FIELD,
    r"Expected `[^`]*`, got `": WRONG_TYPE,
    r"Expected `\w+` of (at \w+ )?length": WRONG_LENGTH,
    r"Expected `": "constraint not met",
    r"Invalid enum value": "not one of the allowed values",
    r"Invalid value": UNKNOWN_TAG,
}
_PYDANTIC: Final = {
    r"missing": MISSING,
    r"extra_forbidden|unexpected_keyword_argument": UNKNOWN_FIELD,
    r"union_tag_invalid": UNKNOWN_TAG,
    r"union_tag_not_found": "missing tag",
    r"json_invalid": _MALFORMED,
    r"literal_error|enum": "not one of the allowed values",
    r"\w+_type$": WRONG_TYPE,
}


class Misfit(ValueError):
    """A payload doesn't fit its type. This error's text is safe to log, but not its `__cause__`."""

    def __init__(self, problem: str, field: str = "") -> None:
        super().__init__(problem, field)
        self.problem = problem
        self.field = field
        """The outermost class and the fields that lead to the problem: `Order.lines.price`."""
        self.expected = ""
        """The name of the type that the whole payload was expected to have."""

    def __str__(self) -> str:
        problem = f"{self.field}: {self.problem}" if self.field else self.problem
        return f"the payload is no {self.expected} ({problem})" if self.expected else problem

    def inside(self, record: TypeShape, name: str) -> Misfit:
        """Record that the problem is within the field `name` of `record`, and return this error."""
        _, dot, inner = self.field.partition(".")
        self.field = f"{record.name}.{name}{dot}{inner}"
        return self


class Ambiguous(Misfit):
    """A payload fits several classes of a union."""


def misfit_of(error: Exception, shape: TypeShape) -> Misfit:
    """Return a `Misfit` for an error that a library or a validator raised while reading `shape`."""
    if isinstance(error, Misfit):
        return error
    if isinstance(error, msgspec.ValidationError):
        misfit = _of_msgspec(error, shape)
    elif type(error).__module__.startswith("pydantic_core") and hasattr(error, "errors"):
        misfit = _of_pydantic(error, shape)
    elif isinstance(error, msgspec.DecodeError | json.JSONDecodeError):
        misfit = Misfit(_MALFORMED)
    elif isinstance(error, UnicodeDecodeError):
        misfit = Misfit("not UTF-8")
    else:
        misfit = Misfit(_TOO_DEEP if isinstance(error, RecursionError) else _raised(error))
    misfit.__cause__ = error
    return misfit


def _raised(error: object) -> str:
    return f"a validator or `__post_init__` raised {type(error).__name__}"


def _of_msgspec(error: Exception, shape: TypeShape) -> Misfit:
    text = str(error)
    place = re.search(r" - at (?:`key` in )?`\$([^`]*)`$", text)
    steps = re.findall(r"\.([^.\[]+)|\[(\d*)\.*\]", place[1]) if place else []
    path = [name or (int(index) if index else "") for name, index in steps]
    problem = _raised(error.__cause__) if error.__cause__ else _phrase(_MSGSPEC, text) or _INVALID
    if problem == MISSING:
        path += re.findall(r"`([^`]*)`", text)[:1]
    return _located(Misfit(problem), shape, path, names_members=False)


def _of_pydantic(error: Any, shape: TypeShape) -> Misfit:
    from pydantic_core.core_schema import ErrorType

    details = error.errors(include_url=False, include_input=False)
    # Each member of a union adds its own errors. Skip the errors of members whose tag doesn't
    # match, since the payload was not meant for them.
    wrong = {each["loc"][:-1] for each in details if each["type"] == "literal_error"}
    meant = (each for each in details if not any(each["loc"][: len(it)] == it for it in wrong))
    first = next(meant, details[0]) if len(wrong) < 100 else details[0]
    if isinstance(cause := first.get("ctx", {}).get("error"), Exception):
        problem = _raised(cause)
    elif (code := first["type"]) in typing.get_args(ErrorType):
        problem = _phrase(_PYDANTIC, code) or f"{_INVALID} ({code})"
    else:
        problem = _INVALID  # a custom error code might quote the payload
    path = first["loc"][:-1] if problem == UNKNOWN_FIELD else first["loc"]
    return _located(Misfit(problem), shape, path, names_members=True)


def _phrase(phrases: dict[str, str], text: str) -> str | None:
    return next((phrase for pattern, phrase in phrases.items() if re.match(pattern, text)), None)


def _located(
    misfit: Misfit, shape: TypeShape, path: Iterable[object], *, names_members: bool
) -> Misfit:
    """Set `misfit.field` from the `path` at which msgspec or pydantic has reported an error.

    The path may quote the payload, so the field names are taken from `shape` instead.
    `names_members` says whether the path has an extra step at each union, which names the union's
    member, as pydantic's paths do.
    """
    passed, here, steps = [], _alternatives(shape), iter(path)
    for step in steps:
        if names_members and len(here) > 1:
            here = [each for each in here if each.name == step] or here
            step = next(steps, None)  # noqa: PLW2901 - the step for the member is done
        if (found := _follow(here, step)) is None:
            break
        owner, name, part = found
        passed += [] if name is None else [(owner, name)]
        here = [] if part is None else _alternatives(part)
    for owner, name in reversed(passed):
        misfit.inside(owner, name)
    return misfit


def _alternatives(shape: TypeShape) -> list[TypeShape]:
    found = [each.bare for each in shape.members if each.bare.cls is not type(None)]
    if len(found) == 1 and records.is_root_model(found[0].cls):
        return _alternatives(found[0].parts[0]) if found[0].parts else []
    return found


def _follow(
    shapes: list[TypeShape], step: object
) -> tuple[TypeShape, str | None, TypeShape | None] | None:
    """Follow one step of an error's path, such as a field name or an index, into one of `shapes`.

    Return the first shape that has this step, the field's name if that shape is a class, and the
    shape that the step leads to. Return None if no shape has the step.
    """
    for shape in shapes if step is not None else ():
        if shape.kind in (Kind.ITEMS, Kind.MAPPING):
            return shape, None, shape.parts[-1]
        if shape.kind is Kind.TUPLE and isinstance(step, int) and step < len(shape.parts):
            return shape, None, shape.parts[step]
        for field, part in zip(shape.fields, shape.parts, strict=False):
            if step == field.name or any(step == path[0] for path in field.paths):
                return shape, field.name, part
        tag = records.struct_tag(shape.cls) if shape.kind is Kind.RECORD else None
        if tag is not None and (step,) in tag.paths:
            return shape, tag.name, None
    return None

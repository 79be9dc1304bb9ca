"""Distinguishes a loose field from a value that would change when it is sent.

A field is loose if its value is not of its annotated type, but arrives with all of its data. Python
doesn't enforce annotations, so programs have a UUID's text for a `UUID`, or a dict for a class.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from enum import Enum
from types import NoneType
from typing import Any

from ciphermq.service.typed import records
from ciphermq.service.typed.comparing import ABSENT, Comparison, difference, may_hold
from ciphermq.service.typed.misfits import Misfit
from ciphermq.service.typed.reading import part_reader
from ciphermq.service.typed.shapes import BINARY, TypeShape, class_shape
from ciphermq.service.typed.writing import write_part


class LooseComparison(Comparison):
    """A comparison that tolerates loose fields."""

    def __init__(self, check_alone: Callable[[Any], None]) -> None:
        """Create the comparison. `check_alone` checks sent data that has no counterpart in the
        value that was read back.
        """
        super().__init__(write_part)
        self._check_alone = check_alone
        self._path: list[tuple[TypeShape, TypeShape]] = []
        """The class and the type of each field that encloses the part being compared."""

    def of(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        if _union_changes_class(shape, sent, got):
            return difference(sent, got, shape, write_part)
        return super().of(sent, got, shape)

    def _of_field(
        self, sent: Any, got: Any, shape: TypeShape, record: TypeShape, name: str
    ) -> Misfit | None:
        self._path.append((record, shape))
        found = None if sent is ABSENT else self.of(sent, got, shape)
        self._path.pop()
        return found

    def _of_other_record(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        found = super()._of_other_record(sent, got, shape)
        if found is None or not self._path or not may_hold(shape, got):
            return found
        known = {*records.field_names(got.__class__), *(getattr(got, "model_extra", None) or ())}
        further = [
            name
            for name in records.field_names(sent.__class__)
            if name not in known and not records.is_incidental(sent.__class__, name)
        ]
        # With `SerializeAsAny`, a program says that its receiver names another class.
        if further and not _writes_subclasses(self._path[-1][1]):
            return Misfit(f"{found.problem}, without {', '.join(further)}")
        self._check_alone([getattr(sent, name, None) for name in further])
        record = shape if shape.cls is type(got) else class_shape(got.__class__)
        if class_shape(sent.__class__).is_pydantic_class:
            return self._of_record(sent, got, record)
        return self._of_fields(sent, got, record)

    def _of_items(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        if len(sent) != len(got) and type(sent) is not type(got) and not self._in_pydantic:
            # The collection has changed both its class and its length, as when a list with
            # duplicates is sent in a field that is annotated as a set. Compare it as a whole.
            return self._of_converted(sent, got, shape)
        return super()._of_items(sent, got, shape)

    def _of_converted(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        # Inside a pydantic object, the base class reports the conversion as a doubt.
        earlier, self._doubt = self._doubt, None
        found = super()._of_converted(sent, got, shape)
        if (found or self._doubt) is not None and self._is_loose(sent, got, shape):
            self._check_alone(sent)
            found = self._doubt = None
        self._doubt = earlier or self._doubt
        return found

    def _is_loose(self, sent: Any, got: Any, shape: TypeShape) -> bool:
        """Return whether reading `sent` as its annotated type has made it `got`, whole."""
        # pydantic converts a model's fields when the model is built, so a later difference in such
        # a field is a real change. But pydantic leaves the fields of a nested plain dataclass as
        # they are, so the dataclass's fields can be loose.
        if not self._path or (self._in_pydantic and self._path[-1][0].is_pydantic_class):
            return False
        if not may_hold(shape, got):
            return False
        if isinstance(sent, BINARY) or (isinstance(sent, Enum) and isinstance(got, Enum)):
            # This is a real loss of information, and not just a loose annotation. The JSON doesn't
            # show that a value was bytes, or to which enum a value belonged.
            return False
        try:
            data = write_part(sent)
            without_hooks = part_reader(self._path[-1][0], shape, is_lax=True)(data)
            is_whole = set(_keys(json.loads(data))) <= set(_keys(json.loads(write_part(got))))
        except Misfit, TypeError:
            return False
        return is_whole and difference(without_hooks, got, shape, write_part) is None


def _keys(document: object, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each key in decoded JSON. The items of an array share their path."""
    if isinstance(document, dict):
        for key, value in document.items():
            yield (*path, key)
            yield from _keys(value, (*path, key))
    elif isinstance(document, list):
        for item in document:
            yield from _keys(item, path)


def _union_changes_class(shape: TypeShape, sent: Any, got: Any) -> bool:
    """Return whether the object `sent` was read back as the wrong member of the union `shape`.

    The right member is the nearest base class of `sent` among the union's members.
    """
    if type(sent) is type(got) or not records.is_record(type(sent)):
        return False
    members = [each.bare for each in shape.members if each.bare.cls is not NoneType]
    own = [each for each in members if may_hold(each, sent)]
    return len(members) > 1 and not (own and all(may_hold(each, got) for each in own))


def _writes_subclasses(field: TypeShape) -> bool:
    """Return whether this field of a pydantic class has `SerializeAsAny`."""
    marks = [mark for each in field.walk(into_pydantic=False) for mark in each.metadata]
    marks += [inner for mark in marks if records.is_field_info(mark) for inner in mark.metadata]
    return any(type(mark).__name__ == "SerializeAsAny" for mark in marks)

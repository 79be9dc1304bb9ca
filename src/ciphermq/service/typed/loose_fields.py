"""Distinguishes a loose field from a value that would change when it is sent.

A field is loose if its value is not of its annotated type. Python doesn't enforce annotations, so
programs have `note: str = None`, or an instance of a subclass in a field. The JSON of such a value
is complete, and a handler that takes a `dict` or a more general class gets all of the data. So
`send` only warns about a loose field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from types import NoneType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from ciphermq._common.telemetry import get_logger
from ciphermq.service.typed import records
from ciphermq.service.typed.comparing import ABSENT, Comparison, difference, may_hold
from ciphermq.service.typed.misfits import UNKNOWN_FIELD, Misfit
from ciphermq.service.typed.reading import part_reader
from ciphermq.service.typed.shapes import BINARY, Kind, TypeShape, class_shape
from ciphermq.service.typed.writing import write_part

_log = get_logger("client")

_warned: Final = WeakKeyDictionary[type, set[str]]()


class LooseField(NamedTuple):
    """Describes a field whose value doesn't fit its annotation, without containing that value."""

    record: TypeShape
    name: str
    """The field's name. It is empty if the problem can't be traced to a single field."""
    problem: str

    def warn_once(self) -> None:
        """Log a warning, unless one has already been logged for this field.

        This doesn't use the module `warnings`, because many test suites turn its warnings into
        errors.
        """
        names = _warned.setdefault(self.record.cls, set())
        if self.name in names:
            return
        names.add(self.name)
        _log.warning(
            "a sent value doesn't fit its annotation",
            field=f"{self.record.name}.{self.name}".rstrip("."),
            problem=self.problem,
            remedy="correct the annotation or the value: a handler that names this class converts "
            "the value or rejects the message",
        )


class LooseComparison(Comparison):
    """A comparison that tolerates fields whose value merely doesn't fit their annotation.

    Such fields are added to the list `loose`. Only other differences are returned.
    """

    def __init__(self, loose: list[LooseField], check_alone: Callable[[Any], None]) -> None:
        """Create the comparison.

        Some of the sent data may have no counterpart in the value that was read back, such as the
        fields that a subclass adds. That data is passed to `check_alone`, which checks it
        separately.
        """
        super().__init__(write_part)
        self._loose = loose
        self._check_alone = check_alone
        self._path: list[tuple[TypeShape, str, TypeShape]] = []
        """The class, the name and the type of each field that encloses the part being compared."""

    def of(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        if _union_changes_class(shape, sent, got):
            return difference(sent, got, shape, write_part)
        return super().of(sent, got, shape)

    def _of_field(
        self, sent: Any, got: Any, shape: TypeShape, record: TypeShape, name: str
    ) -> Misfit | None:
        self._path.append((record, name, shape))
        found = None if sent is ABSENT else self.of(sent, got, shape)
        self._path.pop()
        return found

    def _of_other_record(self, sent: Any, got: Any, shape: TypeShape) -> Misfit | None:
        found = super()._of_other_record(sent, got, shape)
        if found is None or not self._path or not may_hold(shape, got):
            return found
        known = records.field_names(got.__class__)
        further = [name for name in records.field_names(sent.__class__) if name not in known]
        if further and self._in_pydantic and not _writes_subclasses(self._path[-1][2]):
            return found  # pydantic has dropped the fields that the subclass adds
        self._check_alone([getattr(sent, name, None) for name in further])
        self._note(found.problem)
        record = shape if shape.cls is type(got) else class_shape(got.__class__)
        if class_shape(sent.__class__).is_pydantic_class:
            return self._of_record(sent, got, record)
        return self._of_fields(sent, got, record)

    def _of_extra(self, sent: Any, got: Any) -> Misfit | None:
        is_outermost = not any(record.is_pydantic_class for record, _, _ in self._path)
        if is_outermost and type(sent) is not type(got):
            return None  # the model's extra fields were written, so no data is lost
        return super()._of_extra(sent, got)

    def _of_mappings(
        self, sent: Mapping[Any, Any], got: Mapping[Any, Any], shape: TypeShape
    ) -> Misfit | None:
        if shape.kind is Kind.RECORD and not self._in_pydantic:  # a `TypedDict`
            known = {field.name for field in shape.fields}
            if further := sent.keys() - known - got.keys():
                self._check_alone([sent[key] for key in further])
                self._note(UNKNOWN_FIELD)
                sent = {key: value for key, value in sent.items() if key not in further}
        return super()._of_mappings(sent, got, shape)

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
        if (conversion := found or self._doubt) is not None and self._is_loose(sent, got, shape):
            self._check_alone(sent)
            self._note(conversion.problem)
            found = self._doubt = None
        self._doubt = earlier or self._doubt
        return found

    def _is_loose(self, sent: Any, got: Any, shape: TypeShape) -> bool:
        """Return whether reading `sent` as its annotated type is all that has made it `got`."""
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
            without_hooks = part_reader(self._path[-1][0], shape, is_lax=True)(write_part(sent))
        except (Misfit, TypeError):
            return False
        return difference(without_hooks, got, shape, write_part) is None

    def _note(self, problem: str) -> None:
        record, name, _ = self._path[-1]
        self._loose.append(LooseField(record, name, problem))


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

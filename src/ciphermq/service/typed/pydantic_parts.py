"""Reads JSON with pydantic, and closes two gaps in pydantic's validation.

First, pydantic accepts some annotations that no JSON could ever satisfy. Second, if the JSON fits
several classes of a union, pydantic silently chooses one. Importing pydantic is slow, so it is
imported inside the functions that need it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from types import GenericAlias
from typing import TYPE_CHECKING, Annotated, Any, Final

from ciphermq.service.typed import enum_literals, records
from ciphermq.service.typed.misfits import Ambiguous, Misfit, misfit_of
from ciphermq.service.typed.shapes import Kind, TypeShape, shape_of
from ciphermq.service.typed.unions import Choices, UnionMembers

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_REMEDY: Final = "Use bytes, str, Message, or a dataclass, msgspec or pydantic type"

_NOT_IN_JSON: Final = ("is-instance", "is-subclass", "callable", "generator")
_TRANSPARENT: Final = (
    *("definitions", "model", "model-fields", "model-field", "function-after", "list"),
    *("dataclass", "dataclass-args", "dataclass-field"),
)
"""The kinds of pydantic schema that pass their input unchanged to their inner schemas.
`_needs_object` looks inside these schemas for a type that no JSON can fit.
"""


def reader(shape: TypeShape) -> Callable[[bytes], Any]:
    """Return a function that reads JSON as this shape. Raises `TypeError` if no JSON could fit."""
    adapter = adapter_for(_without_field_options(shape))
    if _needs_object(adapter.core_schema):
        raise TypeError(f"{shape.name} needs an object that JSON doesn't have. {_REMEDY}")
    validate = enum_literals.json_validator(adapter)
    if not (guard := _UnionGuard(shape)).is_needed:
        return validate

    def read(data: bytes) -> Any:
        value = validate(data)
        guard.check(shape, data, Choices(data))
        return value

    return read


def unvalidated_classes(shape: TypeShape) -> list[TypeShape]:
    """Return the shape's SQLModel classes with `table=True`, which accept any JSON unvalidated."""
    classes = (each for each in shape.walk() if each.is_pydantic_class)
    return [each for each in classes if records.pydantic_config(each.cls).get("table")]


def adapter_for(annotation: Any) -> TypeAdapter[Any]:
    """Return pydantic's adapter for a type. Raises `TypeError` if pydantic doesn't know the type,
    or if it is not fully defined.
    """
    import pydantic

    try:
        adapter = pydantic.TypeAdapter(annotation)
        adapter.rebuild()  # builds the schema now, which raises for an undefined name
    except pydantic.PydanticSchemaGenerationError:
        raise TypeError(f"JSON has no {shape_of(annotation).name}. {_REMEDY}") from None
    except (pydantic.PydanticUserError, NameError, RuntimeError) as error:
        raise TypeError(str(error).partition("\n")[0]) from None
    return adapter


def checker(metadata: tuple[Any, ...]) -> Callable[[Any], Any] | None:
    """Return a function that checks a decoded value against pydantic's `Annotated` metadata.

    Return None if the metadata can't be applied after decoding, so that pydantic must read the JSON
    itself.
    """
    import annotated_types
    import pydantic

    checking = (
        annotated_types.BaseMetadata,
        annotated_types.GroupedMetadata,
        pydantic.AfterValidator,
    )
    # msgspec has already decoded the value. So ignore the metadata that only guides pydantic's
    # choice of a type, or its writing of JSON.
    choosing = (pydantic.Strict, pydantic.Discriminator, pydantic.Tag)
    writing = (pydantic.PlainSerializer, pydantic.WrapSerializer, pydantic.WithJsonSchema)
    items = [it for each in metadata for it in _unpacked(each)]
    if any(callable(each) for each in _discriminators(metadata)):
        return None
    items = [each for each in items if not isinstance(each, choosing + writing)]
    checks = [each for each in items if isinstance(each, checking)]
    if any(hasattr(each, "__get_pydantic_core_schema__") for each in items if each not in checks):
        return None
    return adapter_for(Annotated[Any, *checks] if checks else Any).validate_python


def column_check(shape: TypeShape) -> Callable[[list[Any]], bool] | None:
    """Return a function that says whether the constraints in the shape's `Annotated` metadata leave
    a list of values as it is, or None if there are no constraints. The function raises for a value
    that breaks a constraint.
    """
    if not any(map(_unpacked, shape.metadata)):
        return None
    validate = adapter_for(GenericAlias(list, _without_field_options(shape))).validate_python
    return lambda values: validate(values) == values


def is_constraint(item: object) -> bool:
    """Return whether an item of `Annotated` metadata consists only of constraints, such as `gt=0`,
    and has no validator, predicate or serialiser.
    """
    import annotated_types

    kinds = (annotated_types.BaseMetadata, annotated_types.GroupedMetadata)
    return not _discriminators((item,)) and all(
        isinstance(each, kinds)
        and type(each).__module__.startswith(("pydantic.", "annotated_types"))
        and not (hasattr(each, "__get_pydantic_core_schema__") or hasattr(each, "func"))
        for each in _unpacked(item)
    )


def is_text(shape: TypeShape) -> bool:
    """Return whether pydantic reads this type from a JSON string, like `EmailStr` and `AnyUrl`."""
    import pydantic

    try:
        return adapter_for(shape.annotation).json_schema().get("type") == "string"
    except pydantic.PydanticUserError:
        return False


def _without_field_options(shape: TypeShape) -> Any:
    """Return the annotation without the aliases and defaults of pydantic's `Field`.

    pydantic warns if it finds an alias or a default outside of a class.
    """
    if not shape.metadata or _discriminators(shape.metadata):
        return shape.annotation
    items = [it for each in shape.metadata for it in _unpacked(each)]
    return Annotated[shape.parts[0].annotation, *items] if items else shape.parts[0].annotation


def _unpacked(item: Any) -> list[Any]:
    return list(item.metadata) if records.is_field_info(item) else [item]


def _needs_object(schema: Any) -> bool:
    if schema["type"] not in _TRANSPARENT or schema.get("custom_init"):
        return schema["type"] in _NOT_IN_JSON
    # A "dataclass" schema lists only the names of its fields, not their schemas.
    fields = [] if schema["type"] == "dataclass" else schema.get("fields", [])
    inner = [schema[key] for key in ("schema", "items_schema") if key in schema]
    inner += fields.values() if isinstance(fields, dict) else fields
    # Skip "generator" schemas, which stand for an `Iterable` in a model's field. pydantic can read
    # such a field from JSON, and merely validates it lazily.
    return any(_needs_object(each) for each in inner if each["type"] != "generator")


class _UnionGuard:
    """Checks whether any part of a JSON document fits several classes of a union.

    pydantic would silently choose one of those classes. So after pydantic has accepted the JSON,
    this class applies the stricter rule of the module `unions`.
    """

    def __init__(self, root: TypeShape) -> None:
        shapes = list(root.walk())
        self._unions = {
            each: UnionMembers(each.members, is_read_by_pydantic=True, is_field=True)
            for each in shapes
            if each.kind is Kind.UNION and sum(it.has_record for it in each.members) > 1
        }
        self.is_needed = bool(self._unions)
        self._leading = {it for it in shapes if self._unions and self._unions.keys() & it.walk()}
        self._validator = cache(_member_validator)

    def check(self, shape: TypeShape, data: bytes, choices: Choices) -> None:
        """Raise `Ambiguous` if a part of this JSON fits several classes."""
        if shape not in self._leading:
            return
        try:
            for name, part, text in self._parts(shape, data, choices):
                try:
                    self.check(part, text, choices)
                except Ambiguous as error:
                    raise (error.inside(shape, name) if name else error) from None
        except Ambiguous:
            raise
        except ValueError:
            pass  # the JSON's structure doesn't match the type, as when a validator converts it

    def _parts(
        self, shape: TypeShape, data: bytes, choices: Choices
    ) -> Iterator[tuple[str | None, TypeShape, bytes]]:
        if shape.kind is Kind.WRAPPER and not _discriminators(shape.metadata):
            yield None, shape.parts[0], data
        elif (bare := shape.bare).kind is not Kind.UNION:
            yield from ((field and field.name, *rest) for field, *rest in bare.pair(data))  # type: ignore[misc]
        elif bare not in self._unions:
            yield from ((None, each, data) for each in bare.members)
        else:
            try:
                chosen, _ = self._unions[bare].choose(data, [partial(self._try, data)], choices)
            except Ambiguous:
                if not _discriminators(shape.metadata):
                    raise
            else:
                yield None, chosen, data

    def _try(self, data: bytes, member: TypeShape) -> Any:
        try:
            return self._validator(member)(b"[%b]" % data)[0]
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            raise Misfit(misfit_of(error, member).problem) from None


def _member_validator(member: TypeShape) -> Callable[[bytes], Any]:
    import pydantic

    # pydantic refuses a `config` for the adapter of a model or a dataclass, but accepts one for a
    # tuple. So wrap the member in a tuple.
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    adapter = pydantic.TypeAdapter(tuple[member.annotation], config=config)  # type: ignore[name-defined]
    return enum_literals.json_validator(adapter)


def _discriminators(metadata: tuple[Any, ...]) -> list[Any]:
    """Return the discriminators in this metadata: the field names or functions by which pydantic
    chooses a union's member.
    """
    found = (
        getattr(it, "discriminator", None) for each in metadata for it in (each, *_unpacked(each))
    )
    return [getattr(each, "discriminator", each) for each in found if each is not None]

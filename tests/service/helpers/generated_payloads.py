"""Generates payload classes and values from a seed, as source code, so that a release can run it.

As a program, it reads a list of `[seed, payload]` and writes what `ciphermq` on its path does with
each: its own payload for the seed, and the outcomes of its own payload and of the given one.
"""

from __future__ import annotations

import dataclasses
import json
import random
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import msgspec
import pydantic

from ciphermq.errors import UsageError

try:
    from ciphermq.service.typed.decoding import decoder_for
    from ciphermq.service.typed.encoding import encode
except ImportError:  # up to 2.0.0b4
    from ciphermq.service.decoding import decoder_for
    from ciphermq.service.encoding import encode

PREAMBLE = """
import dataclasses, enum, itertools
from datetime import *
from decimal import Decimal
from typing import *
from uuid import UUID
import msgspec, pydantic
from typing_extensions import TypeAliasType, TypedDict

class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"

class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2

Sku = NewType("Sku", str)
T = TypeVar("T")
STAMPS = itertools.count()

@dataclasses.dataclass
class Point:
    x: int

def either(sent, arriving):
    return arriving if IS_ARRIVING else sent
"""

SCALARS = {
    "int": ["0", "-7", "2**53 + 1"],
    "float": ["0.1", "-1e300", "5.0"],
    "bool": ["True", "False"],
    "str": ["''", "'null'", "'Zoë \\n \"☃\"'", "'1'"],
    "Sku": ["'a-1'"],
    "bytes": ["b''", "b'%PDF-1.7'", "b'abcd'"],
    "Decimal": ["Decimal('19.90')", "Decimal('0.1234567890123456789012345')"],
    "datetime": [
        "datetime(2030, 1, 31, 12, 0, 0, 123456)",
        "datetime(2030, 1, 31, tzinfo=UTC)",
        "datetime(2030, 1, 31, tzinfo=timezone(timedelta(hours=5, minutes=30)))",
    ],
    "date": ["date(2030, 1, 31)"],
    "time": ["time(23, 59, 1)"],
    "timedelta": ["timedelta(days=400, seconds=3700)", "timedelta(microseconds=-1)"],
    "UUID": ["UUID(int=5)"],
    "Colour": ["Colour.RED", "Colour.BLUE"],
    "Size": ["Size.LARGE"],
    "int | str": ["1", "'1'"],
    "Any": ["None", "{'a': [1, 2.5, 'x']}"],
    "dict": ["{'kind': 'other'}"],
    "frozenset[int]": ["frozenset({8, 0, 16})"],
    "pydantic.PositiveInt": ["3"],
    "Annotated[bytes, pydantic.Field(max_length=4)]": ["b'abcd'"],
    "Annotated[int, msgspec.Meta(ge=0)]": ["0"],
}

# These take on their field's type, and have the same JSON then.
SCALARS |= {
    "Sequence[int]": ["either((1, 2), [1, 2])", "either((), [])"],
    "list[int]": ["either((2, 1), [2, 1])", "either({7}, [7])"],
    "Optional[UUID]": ["either(str(UUID(int=5)), UUID(int=5))"],
    "dict[str, Any]": ["either({'a': Point(1)}, {'a': {'x': 1}})"],
    "list[Any]": ["either([UUID(int=5), (1,)], [str(UUID(int=5)), [1]])"],
}

# `send` may refuse these, but 2.0.0b3 wrote them, and pydantic read them.
LAX = [
    ("int", "either('7', 7)"),
    ("int", "either(7.0, 7)"),
    ("float", "either(Decimal('19.90'), 19.9)"),
    ("datetime", "either(date(2030, 1, 31), datetime(2030, 1, 31))"),
]

# These show only where no other hazard has the value refused first, so they get seeds of their own.
ALONE = {3: "value of another type", 7: "hook under a type variable"}

HEADS = {
    "dataclass": "@dataclasses.dataclass(kw_only=True)\nclass {name}:",
    "struct": "class {name}(msgspec.Struct, kw_only=True{options}):",
    "model": "class {name}(pydantic.BaseModel):",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass(kw_only=True)\nclass {name}:",
}
OF_PYDANTIC = ("model", "pydantic dataclass")


class Type(NamedTuple):
    annotation: str
    value: Callable[[], str]


class Case(NamedTuple):
    source: str
    annotation: Any
    value: Any
    arriving: Any
    """The value as the handler must get it."""
    hazards: set[str]
    """The features for which the value may be refused. Without any, it must arrive."""


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.lines: list[str] = []
        self.hazards: set[str] = set()
        self._names = (f"C{number}" for number in range(10_000))
        self._classes_around = 0
        self._is_hazardous = seed % 2 == 1
        self._only = ALONE.get(seed % 8)

    def hazard(self, name: str, chance: float = 0.15) -> bool:
        if self._only is not None:
            chance = 0.4 if name == self._only else 0
        if found := self._is_hazardous and self.random.random() < chance:
            self.hazards.add(name)
        return found

    def any_type(self, depth: int, in_pydantic: bool) -> Type:
        if self.hazard("value of another type", 0.08):
            annotation, value = self.random.choice(LAX)
            return Type(annotation, lambda: value)
        if depth == 0 or self.random.random() < 0.45:
            annotation = self.random.choice(list(SCALARS))
            return Type(annotation, lambda: self.random.choice(SCALARS[annotation]))
        return self.composite(depth, in_pydantic)

    def composite(self, depth: int, in_pydantic: bool) -> Type:
        makers = [self.record, self.record, self.union, self.container, self.container]
        return self.random.choice(makers)(depth - 1, in_pydantic)

    def container(self, depth: int, in_pydantic: bool) -> Type:
        it, one = self.random.choice([self.record, self.union])(depth, in_pydantic)
        name = next(self._names)

        def several() -> list[str]:
            return [one() for _ in range(self.random.randrange(3))]

        # pydantic 2.11 writes no aliases inside a named tuple.
        match self.random.randrange(7 if in_pydantic else 8):
            case 0:
                return Type(f"list[{it}]", lambda: f"[{', '.join(several())}]")
            case 1:
                return Type(f"tuple[{it}, ...]", lambda: f"tuple([{', '.join(several())}])")
            case 2:
                return Type(f"tuple[bytes, {it}]", lambda: f"(b'abcd', {one()})")
            case 3:
                return Type(
                    f"dict[int, {it}]", lambda: f"dict(enumerate([{', '.join(several())}]))"
                )
            case 4:
                return Type(f"Optional[{it}]", lambda: self.random.choice([one(), "None"]))
            case 5:
                self.lines.append(f"{name} = TypeAliasType('{name}', {it})")
                return Type(name, one)
            case 6:
                self.lines.append(f"class {name}(TypedDict):\n    a: {it}\n    b: bytes")
                return Type(name, lambda: f"dict(a={one()}, b=b'abcd')")
        self.lines.append(f"class {name}(NamedTuple):\n    a: {it}\n    b: Decimal")
        return Type(name, lambda: f"{name}({one()}, Decimal('1.10'))")

    def union(self, depth: int, in_pydantic: bool) -> Type:
        # Members have the same fields, so that only a tag can tell them apart.
        fields = self._fields(depth, in_pydantic=True)
        has_tag = not self.hazard("untagged union", 0.3)
        members = [self.record(depth, in_pydantic, fields, has_tag) for _ in range(2)]
        if not has_tag and self.random.random() < 0.5:
            members = [Type(f"list[{it}]", lambda one=one: f"[{one()}]") for it, one in members]
        annotation = " | ".join(each.annotation for each in members)

        def value() -> str:
            made = self.random.choice(members).value()
            # If a plain dataclass has a value that doesn't fit its annotation, pydantic matches it
            # to no member of a union. It then writes no alias, so the field would be lost.
            if in_pydantic and "unit_price=" in made and "either(" in made:
                self.hazards.add("alias that pydantic leaves out")
            return made

        return Type(annotation, value)

    def record(
        self,
        depth: int,
        in_pydantic: bool,
        fields: dict[str, Type] | None = None,
        has_tag: bool = False,
    ) -> Type:
        library = self.random.choice([it for it in HEADS if not (in_pydantic and it == "struct")])
        if self._only is not None and self.random.random() < 0.7:
            library = "dataclass"
        name, is_pydantic = next(self._names), library in OF_PYDANTIC
        fields = dict(fields or self._fields(depth, in_pydantic or is_pydantic))
        body = [f"{field}: {each.annotation}" for field, each in fields.items()]
        options = ""
        if has_tag and library == "struct" and self.random.random() < 0.5:
            options = ", tag=True, tag_field='kind'"
        elif has_tag:
            hidden = library == "dataclass" and self.hazard("tag with init=False", 0.3)
            default = f"dataclasses.field(default='{name}', init=False)" if hidden else repr(name)
            body.append(f"kind: Literal['{name}'] = {default}")
        body += self._features(library, in_pydantic, fields)
        head = HEADS[library].format(name=name, options=options)
        is_plain = library == "dataclass" and not any("def " in each for each in body)
        if is_plain and self.hazard("hook under a type variable", 0.3):
            head = head.replace(f"{name}:", f"{name}(Generic[T]):")
            body += ["tags: T", "def __post_init__(self): self.tags.append('x')"]
            fields["tags"] = Type("T", lambda: "[]")
        self.lines.append("\n    ".join([head, *body]))
        made = name
        # At the top, a handler that names the base class doesn't name the value's class.
        if self._classes_around and self.hazard("subclass", 0.1):
            self.lines.append(f"class {(made := name + 'Sub')}({name}): pass")

        def value() -> str:
            return f"{made}({', '.join(f'{it}={each.value()}' for it, each in fields.items())})"

        return Type(name, value)

    def _fields(self, depth: int, in_pydantic: bool) -> dict[str, Type]:
        count = self.random.randint(1, 3)
        self._classes_around += 1
        fields = {f"f{number}": self.any_type(depth, in_pydantic) for number in range(count)}
        self._classes_around -= 1
        return fields

    def _features(self, library: str, in_pydantic: bool, fields: dict[str, Type]) -> list[str]:
        """Lines for aliases, hooks and computed fields. Adds their arguments to `fields`."""
        body, five = [], Type("int", lambda: "5")
        if self.random.random() < 0.3:
            if library == "struct":
                body.append("unit_price: int = msgspec.field(default=0, name='unitPrice')")
            else:
                body.append("unit_price: Annotated[int, pydantic.Field(alias='unitPrice')] = 0")
            fields["unitPrice" if library in OF_PYDANTIC else "unit_price"] = five
        if library in OF_PYDANTIC and self.hazard("one-way alias", 0.1):
            kind = self.random.choice(["int", "Any"])
            body.append(f"rush: {kind} = pydantic.Field(default=0, serialization_alias='isRush')")
            fields["rush"] = five
        if library in OF_PYDANTIC and self.random.random() < 0.2:
            body.append("@pydantic.computed_field\n    def total(self) -> int: return 120")
        if (converts := self.hazard("converting hook")) or self.random.random() < 0.2:
            hook = "model_post_init(self, _)" if library == "model" else "__post_init__(self)"
            change = "self.cents * 100" if converts else "abs(self.cents)"
            body += [
                f"cents: {self.random.choice(['int', 'Any'])}",
                f"def {hook}: self.cents = {change}",
            ]
            fields["cents"] = five
        elif library == "dataclass" and self.random.random() < 0.1:
            body.append("stamp: int = dataclasses.field(init=False, compare=False)")
            body.append("def __post_init__(self): self.stamp = next(STAMPS)")
        if self.hazard("bytes that are no text", 0.1):
            body.append("blob: bytes")
            fields["blob"] = Type("bytes", lambda: r"b'\xff\x00'")
        return body


def case(seed: int) -> Case:
    generator = Generator(seed)
    annotation, value = generator.composite(3, in_pydantic=False)
    made = value()
    values = ["IS_ARRIVING = False", f"VALUE = {made}", "IS_ARRIVING = True", f"ARRIVING = {made}"]
    source = "\n".join([*generator.lines, f"ANNOTATION = {annotation}", *values])
    sys.modules["generated"] = module = ModuleType("generated")
    exec(compile(PREAMBLE + source, "generated", "exec", dont_inherit=True), vars(module))
    return Case(source, module.ANNOTATION, module.VALUE, module.ARRIVING, generator.hazards)


def content(value: Any) -> object:
    """The classes and fields of a value. This uses nothing of the code under test."""
    if isinstance(value, pydantic.BaseModel):
        parts = list(vars(value).items())
    elif isinstance(value, msgspec.Struct):
        parts = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value):
        parts = [getattr(value, each.name) for each in dataclasses.fields(value) if each.compare]
    elif isinstance(value, dict):
        parts = sorted(value.items())
    elif isinstance(value, list | tuple):
        parts = value
    else:
        return type(value), value
    return type(value), [content(each) for each in parts]


def sent(value: object) -> str | None:
    """The payload, or None if it is refused."""
    try:
        return bytes(encode(value)[0]).decode()
    except UsageError:
        return None


def outcome(it: Case, payload: str | None) -> str:
    """`arrived`, `changed`, `rejected`, `refused` by `send`, or `undefined` for the annotation."""
    try:
        decode = decoder_for(it.annotation)
    except UsageError:
        return "undefined"
    if payload is None:
        return "refused"
    try:
        got = decode(SimpleNamespace(payload=payload.encode(), content_type="application/json"))
    except ValueError, msgspec.DecodeError:
        return "rejected"
    return "arrived" if content(got) == content(it.arriving) else "changed"


if __name__ == "__main__":
    answers = []
    for seed, theirs in json.load(sys.stdin):
        own = sent((it := case(seed)).value)
        answers.append([own, outcome(it, own), outcome(it, theirs)])
    json.dump(answers, sys.stdout)

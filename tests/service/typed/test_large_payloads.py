"""`send` examines a large value by columns, and decides as if it had visited each part."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

from ciphermq.errors import UsageError
from ciphermq.service.typed import columns, encoding


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: float


class Tag(msgspec.Struct):
    name: str


class Model(pydantic.BaseModel, extra="allow"):
    number: float = 0
    secret: pydantic.SecretStr | None = None


@pydantic.dataclasses.dataclass
class Aliased:
    name: str = pydantic.Field(alias="Name")


@dataclass
class Line:
    sku: str = "a"
    price: float = 0.5


@dataclass
class DiscountedLine(Line):
    discount: int = 1


@dataclass
class Doubling:
    number: int

    def __post_init__(self):
        self.number *= 2


@dataclass
class Row:
    line: Line = field(default_factory=Line)
    colour: Colour = Colour.RED
    point: Point = field(default_factory=lambda: Point(1.0))
    tags: list[Tag] = field(default_factory=lambda: [Tag("a")])
    totals: dict[str, Decimal] = field(default_factory=lambda: {"net": Decimal(1)})
    at: datetime | str | None = None
    doubling: Doubling | None = None
    anything: Any = None


@dataclass
class Report:
    rows: list[Row]


ODD = {
    "subclass": (Row(line=DiscountedLine()), False),
    "NaN": (Row(line=Line(price=math.nan)), False),
    "infinity in a tuple": (Row(point=Point(math.inf)), False),
    "NaN without a type": (Row(anything={"a": [math.nan]}), False),
    "NaN in a model": (Row(anything=Model(number=math.nan)), False),
    "secret": (Row(anything=Model(secret="s")), False),
    "hook": (Row(doubling=Doubling(1)), False),
    "bytes for text": (Row(tags=[Tag(b"a")]), False),
    "another member": (Row(at="2027-01-01T00:00:00Z"), None),
    "time": (Row(at=datetime(2027, 1, 1, tzinfo=UTC)), None),
    "colliding keys": (Row(anything={1: "a", "1": "b"}), None),
    "alias": (Row(anything=Aliased(Name="a")), None),
    "number for text": (Row(line=Line(sku=1)), None),
    "tuple for list": (Row(tags=(Tag("a"),)), True),
    "none": (Row(), True),
}
"""One row among many ordinary ones, and whether it is sent. None leaves that to other tests."""

WRAPPERS = {
    "class": Report,
    "list": list,
    "in a dict": lambda rows: {"rows": rows},
    "by key": lambda rows: {str(number): row for number, row in enumerate(rows)},
}


def outcome(value):
    try:
        return encoding.encode(value)
    except UsageError as error:
        return str(error)


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
@pytest.mark.parametrize(("odd", "is_sent"), ODD.values(), ids=ODD)
def test_columns_change_no_outcome(wrap, odd, is_sent, monkeypatch):
    rows = [Row() for _ in range(2 * columns.MANY)]
    values = [wrap([*rows[:at], odd, *rows[at:]]) for at in (0, columns.MANY, len(rows))]
    outcomes = list(map(outcome, values))
    if is_sent is not None:
        assert [isinstance(each, tuple) for each in outcomes] == [is_sent] * len(values)
    monkeypatch.setattr(columns, "fits", lambda *_: False)
    monkeypatch.setattr(columns, "are_same", lambda *_: False)
    assert outcomes == list(map(outcome, values))


@pytest.mark.parametrize("count", [1, 500])
@pytest.mark.parametrize(
    "odd", [math.nan, (-math.inf,), Doubling(1), Model(secret="s"), object(), {(1, 2): 3}]
)
def test_one_wrong_value_among_plain_ones_is_refused(odd, count):
    rows = [{"a": [0.5, None, Decimal(1)]}] * count
    assert isinstance(outcome(rows), tuple)
    assert isinstance(outcome([*rows, {"a": [0.5, odd]}]), str)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ([[1], [2, 3]], [[1, 2], [3]]),
        ([{"a": 1}], [{"b": 1}]),
        ([{"a": 1}, {}], [{}, {"a": 1}]),
        ([1, None], [None, 1]),
        ([Line()], [Line(price=1.5)]),
        ([Line()], [DiscountedLine()]),
        ([Model(more=1)], [Model(more=2)]),
        ([Model()], [Model(more=2)]),
        ([Row()], [Row(totals={"net": Decimal(2)})]),
        ([object()], [object()]),
    ],
)
def test_different_values_are_never_the_same(one, other):
    assert not columns.are_same(one, other)
    assert not columns.are_same(other, one)


def test_ordinary_values_take_the_shortcut():
    assert columns.are_same([Row(), Row(at="a")], [Row(), Row(at="a")])
    assert columns.is_ordinary(Report([Row()]))
    assert columns.is_ordinary([{"a": (0.5, None, Colour.RED)}])


def test_a_value_that_contains_itself_is_refused():
    report = Report([Row() for _ in range(1000)])
    for row in report.rows:
        row.anything = report
    with pytest.raises(UsageError, match="can't be sent as JSON"):
        encoding.encode(report)


def test_deeply_nested_lists_are_sent():
    value = []
    for _ in range(600):
        value = [value]
    assert encoding.encode(value)[0] == b"[" * 601 + b"]" * 601


def test_a_small_value_that_is_read_back_is_not_examined_by_columns(monkeypatch):
    monkeypatch.delattr(columns, "is_ordinary")
    assert encoding.encode(Doubling(0))[0] == b'{"number":0}'

"""Where a payload's parts may change their class, and what that costs in nested unions."""

import enum
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest
from pydantic import BaseModel, Field

from ciphermq.errors import UsageError
from ciphermq.service.typed import comparing
from ciphermq.service.typed.decoding import decoder_for
from ciphermq.service.typed.encoding import encode
from service.helpers.generated_payloads import content

ID = UUID(int=1)


def read(annotation, payload, content_type=None):
    return decoder_for(annotation)(SimpleNamespace(payload=payload, content_type=content_type))


def holding(annotation, value):
    return dataclass(type("Holder", (), {"__annotations__": {"it": annotation}}))(value)


def defaulting(annotation, value, **config):
    """pydantic doesn't validate a default."""
    return pydantic.create_model("Model", it=(annotation, value), __config__=config)()


@dataclass(frozen=True)
class Base:
    id: int


class Sub(Base):
    pass


class Paid(BaseModel):
    id: int

    @pydantic.computed_field
    def total(self) -> int:
        return 1


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Box[T]:
    it: T


@dataclass
class Tagging[T]:
    it: T

    def __post_init__(self):
        self.it.append("x")


CONVERTED = [
    (holding(Sequence[int], (1, 2)), [1, 2]),
    (holding(Collection[int], {1}), [1]),
    (holding(set[UUID], [str(UUID(int=2)), str(ID)]), {ID, UUID(int=2)}),
    (holding(UUID | None, str(ID)), ID),
    (holding(str, ID), str(ID)),
    (holding(Decimal, 19.99), Decimal("19.99")),
    (holding(dict, Base(1)), {"id": 1}),
    (holding(list[dict], [Paid(id=1)]), [{"id": 1, "total": 1}]),
    (holding(dict, {1: b"a"}), {"1": "YQ=="}),
    (holding(dict | Paid, {"id": 1}), {"id": 1}),
    (holding(dict | Paid, {"id": 1, "more": 2}), {"id": 1, "more": 2}),
    (defaulting(Path, "a"), Path("a")),
    (defaulting(pydantic.HttpUrl, "https://a.example/"), pydantic.HttpUrl("https://a.example/")),
    (defaulting(Colour | None, Colour.RED, use_enum_values=True), "red"),
    (defaulting(Any, timedelta(seconds=1), ser_json_timedelta="float"), 1.0),
]


@pytest.mark.parametrize(("value", "arriving"), CONVERTED)
def test_a_value_takes_on_its_fields_type(value, arriving):
    assert content(read(type(value), *encode(value)).it) == content(arriving)


REFUSED = [
    (
        defaulting(Annotated[Any, Field(serialization_alias="It")], None).model_copy(
            update={"it": 5}
        ),
        "int arrives as NoneType",
    ),
    (
        defaulting(Annotated[list, pydantic.AfterValidator(lambda it: it[::-1])], [ID, date.min]),
        "Model.it: UUID arrives as str",
    ),
    (holding(str, b"abcd"), "bytes arrives as str"),
    (holding(UUID | str, str(ID)), "str arrives as UUID"),
    (holding(dict | Paid, Paid(id=1)), "Paid arrives as dict"),
    (Tagging([]), "Tagging.it"),
]


@pytest.mark.parametrize(("value", "cause"), REFUSED)
def test_a_change_is_refused_and_leaves_the_value_alone(value, cause):
    before = content(value)
    with pytest.raises(UsageError, match=cause):
        encode(value)
    assert content(value) == before


def test_a_value_that_names_its_type_argument_is_checked_by_it():
    wider = make_dataclass("Wider", [("discount", int)], bases=(Base,), frozen=True)
    with pytest.raises(UsageError, match="discount"):
        encode(Box[Base](wider(1, 30)))


def test_a_field_that_each_instance_makes_for_itself_is_not_compared():
    @dataclass
    class Stamped:
        at: int = field(init=False, compare=False)

        def __post_init__(self):
            self.at = id(self)

    assert read(Stamped, *encode(Stamped())) == Stamped()


def test_a_dict_that_stands_first_takes_what_a_class_would_drop():
    more = b'{"id":1,"more":2}'
    assert read(dict | Paid, more) == {"id": 1, "more": 2}
    assert read(Paid | dict, more) == read(dict | Paid, *encode(Paid(id=1))) == Paid(id=1)


@pytest.mark.parametrize("annotation", [list[UUID | str], Box[str | Colour], dict[str, str | date]])
def test_a_union_of_str_and_a_text_encoded_type_is_refused_where_send_cannot_check_it(annotation):
    with pytest.raises(UsageError, match="from str in JSON"):
        decoder_for(annotation)


@pytest.mark.parametrize("value", [Decimal(1), "1"])
def test_the_content_type_tells_str_from_decimal(value):
    data, content_type = encode(value)
    data = data.encode() if isinstance(data, str) else data
    assert content(read(str | Decimal, data, content_type)) == content(value)


def test_stored_messages_are_read_laxly_at_any_depth():
    cls = type(holding(tuple[Paid, Base, datetime | None], None))
    got = read(cls, b'{"it":[{"id":1},{"id":"1"},"2030-01-31"]}')
    assert got.it == (Paid(id=1), Base(1), datetime(2030, 1, 31))  # noqa: DTZ001


class Item(BaseModel):
    kind: Literal["item"] = "item"


class Group(Item):
    kind: Literal["group"] = "group"
    children: list[Item | Group]


def test_send_compares_each_part_of_a_tree_once(monkeypatch):
    calls, compare = [], comparing.Comparison.of
    monkeypatch.setattr(comparing.Comparison, "of", lambda *it: calls.append(1) or compare(*it))
    tree = Item()
    for _ in range(12):
        tree = Group(children=[tree])
    encode(tree)
    assert len(calls) < 12 * 4


@dataclass
class Leaf:
    text: str
    kind: Literal["leaf"] = "leaf"
    made = 0

    def __post_init__(self):
        Leaf.made += 1


@dataclass
class Node:
    child: Leaf | Node
    kind: Literal["node"] = "node"


def nested(depth, size):
    return b'{"child":' * depth + b'{"text":"%b"}' % (b"x" * size) + b"}" * depth


def test_a_part_in_unions_without_a_tag_is_made_once():
    before = Leaf.made
    read(Node, nested(40, 1))
    assert Leaf.made == before + 1


def test_unions_without_a_tag_read_a_payload_a_limited_number_of_times():
    assert read(Node, nested(60, 100_000))
    with pytest.raises(ValueError, match="without a tag are nested too deeply"):
        read(Node, nested(70, 100_000))


def test_a_subclass_of_str_is_text_and_another_class_is_named():
    class Safe(str):
        __slots__ = ()

        def __str__(self):
            return self

    @dataclass
    class Mail:
        body: str

    assert encode(Mail(Safe("<b>")))[0] == b'{"body":"<b>"}'
    with pytest.raises(UsageError, match="it has a range"):
        encode({"rows": range(3)})


def test_a_member_of_another_enum_is_refused():
    paid, refunded = enum.Enum("State", "PAID"), enum.Enum("Other", "REFUNDED")
    order = make_dataclass("Order", [("state", paid)])
    assert encode(order(paid.PAID))[0] == b'{"state":1}'
    with pytest.raises(UsageError, match="state"):
        encode(order(refunded.REFUNDED))

"""Payload types by example: what arrives, what is refused, and what other languages write."""

import collections
import dataclasses
import enum
import json
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Literal, LiteralString, NewType, TypeAliasType
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, computed_field
from typing_extensions import TypedDict

from ciphermq.errors import UsageError
from ciphermq.service.typed.decoding import decoder_for, describe_invalid
from ciphermq.service.typed.encoding import encode
from service.helpers.generated_payloads import content


def read(annotation, payload, content_type=None):
    if isinstance(payload, dict | list):
        payload = json.dumps(payload)
    data = payload.encode() if isinstance(payload, str) else bytes(payload)
    return decoder_for(annotation)(SimpleNamespace(payload=data, content_type=content_type))


def problem(annotation, payload):
    with pytest.raises(ValueError) as caught:
        read(annotation, payload)
    return describe_invalid(caught.value)


def holder(annotation, **options):
    """A dataclass with the field `it`."""
    return dataclasses.make_dataclass("Holder", [("it", annotation)], **options)


def model(annotation, **config):
    """A model with the field `it`."""
    return pydantic.create_model("Model", it=(annotation, ...), __config__=ConfigDict(**config))


def held(cls, value):
    return cls, cls(it=value)


@dataclass
class Invoice:
    pdf: bytes
    kind: Literal["invoice"] = "invoice"


@dataclass
class Reminder:
    id: int
    kind: Literal["reminder"] = "reminder"


@dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


@dataclass
class Box[T]:
    inside: T
    label: bytes = b"abcd"


class Paid(BaseModel):
    id: int


@dataclass
class BoxOfPaid(Box[Paid]):
    pass


class Refunded(BaseModel):
    id: int


class Disputed(Paid):
    reason: str


class Noted(Paid):
    note: str = ""


class Card(BaseModel):
    number: str


class Kind(enum.StrEnum):
    UP = "up"
    DOWN = "down"


@dataclass
class Up:
    kind: Literal[Kind.UP] = Kind.UP


class Down(BaseModel):
    kind: Literal[Kind.DOWN] = Field(default=Kind.DOWN, alias="Kind")


@dataclass
class Add:
    left: Add | Negate | int
    kind: Literal["add"] = "add"


@dataclass
class Negate:
    left: Add | Negate | int
    kind: Literal["negate"] = "negate"


class Row(msgspec.Struct, array_like=True, tag=True):
    paid: Paid
    note: str | msgspec.UnsetType = "none"


class Closed(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    last_payment: Paid
    note: str | msgspec.UnsetType = msgspec.UNSET


@attrs.define
class Receipt:
    paid: Paid
    pdf: bytes


@dataclass
class Defaults:
    count: int = Field(default=1, gt=0)
    pdf: bytes = b""


@pydantic.dataclasses.dataclass
class Line:
    unit_price: int = Field(alias="unitPrice")


class Entry(TypedDict):
    paid: Paid
    extra: Any


class Command(enum.StrEnum):
    CLOSE = "close"


class Sku(str):
    __slots__ = ()


def by_number(value):
    return "card" if "number" in (value if isinstance(value, dict) else vars(value)) else "paid"


type Event = Invoice | Reminder
type Tree = list[Tree] | Invoice
type Page[T] = list[T]
ByFunction = Annotated[
    Annotated[Card, pydantic.Tag("card")] | Annotated[Paid, pydantic.Tag("paid")],
    pydantic.Discriminator(by_number),
]
PDF, PAID = Invoice(b"\xff%PDF"), Paid(id=1)
INFINITE = model(float, ser_json_inf_nan="constants")(it=float("inf"))

ARRIVING = {
    "bytes in a union": (Invoice | Reminder, PDF),
    "discriminator": (Annotated[Invoice | Reminder, Field(discriminator="kind")], PDF),
    "discriminating function": (ByFunction, PAID),
    "alias": (Event | None, PDF),
    "recursive alias": (Tree, [[PDF], []]),
    "generic alias": (Page[Event], [PDF]),
    "generic class": (Box[Paid], Box(PAID)),
    "generic base": (BoxOfPaid, BoxOfPaid(PAID)),
    "enum as an aliased tag": (Up | Down, Down()),
    "recursive union": (Add | Negate, Add(Negate(Add(1)))),
    "class before dict": (Event | dict, PDF),
    "dict for other tags": (Event | dict, {"kind": "new"}),
    "struct as an array": (Row | Invoice, Row(PAID)),
    "renamed struct": (Closed, Closed(PAID)),
    "attrs": (Receipt, Receipt(PAID, b"\xff")),
    "pydantic's default": (Defaults, Defaults(2, b"\xff")),
    "typed dict": (Entry, {"paid": PAID, "extra": [1]}),
    "nested pydantic dataclass": held(
        holder(dict[str, Line], frozen=True), {"a": Line(unitPrice=5)}
    ),
    "constrained list": held(holder(Annotated[list[Invoice], Field(min_length=1)]), [PDF]),
    "pydantic's base64": held(holder(pydantic.Base64Bytes), b"\xff"),
    "ordered dict": held(holder(collections.OrderedDict[UUID, Paid]), collections.OrderedDict()),
    "UUID or text": held(holder(UUID | str), UUID(int=1)),
    "UUID or text, as the payload": (UUID | str, str(UUID(int=1))),
    "number beside a model": held(holder(float | int | Paid), 1),
    "date or time": held(holder(date | datetime), datetime(2030, 1, 31, tzinfo=UTC)),
    "untagged, other fields": held(model(Card | Paid), PAID),
    "untagged, more fields": held(model(Paid | Disputed), Disputed(id=1, reason="late")),
    "untagged, without an optional field": held(model(Paid | Noted), PAID),
    "untagged, with an optional field": held(model(Paid | Noted), Noted(id=1)),
    "lists, without an optional field": (list[Paid] | list[Noted], [PAID]),
    "lists, with an optional field": (list[Paid] | list[Noted], [Noted(id=1)]),
    "untagged lists": (list[Card] | list[Paid], [PAID]),
    "empty list": (list[Card] | list[Paid], []),
    "root model": (pydantic.RootModel[Card | Paid], pydantic.RootModel[Card | Paid](PAID)),
    "infinity as the model writes it": (list[type(INFINITE)], [INFINITE]),
    "no `==`": held(holder(bytes, eq=False), b"\xff"),
    "number": (Decimal, Decimal("1.10")),
    "enum": ((Colour := enum.Enum("Colour", {"RED": "red"})), Colour.RED),
    "optional text": (str | None, "null"),
    "no text": (str | None, None),
    "quoted text": (NewType("Word", str), '"a"'),
    "limited text": (Annotated[str, msgspec.Meta(max_length=3)], "Zoë"),
    "pydantic's text": (pydantic.constr(max_length=3), "123"),
    "literal": (Literal["open", "close"], "close"),
    "literal string": (LiteralString, "close"),
    "text enum": (Command, Command.CLOSE),
    "subclass of str": (Sku, Sku("a-1")),
    "alias of str": (TypeAliasType("Name", str), "1"),
    "text or number: text": (int | str, "1"),
    "text or number: number": (int | str, 1),
    "text or class": (str | Invoice, PDF),
    "optional bytes": (bytes | None, b"null"),
    "no bytes": (bytes | None, None),
    "narrower bytes": (NewType("Pdf", bytes), b"\xff"),
    "pydantic's bytes": (pydantic.conbytes(max_length=4), b"\xffbcd"),
    "bytearray": (bytearray, bytearray(b"\xff")),
}


@pytest.mark.parametrize(("annotation", "value"), ARRIVING.values(), ids=ARRIVING)
def test_a_payload_arrives_equal_to_the_sent_value(annotation, value):
    assert content(read(annotation, *encode(value))) == content(value)


@pytest.mark.parametrize("make", [holder, model])
def test_a_value_annotated_as_any_arrives_in_its_json_form(make):
    cls = make(dict[str, Any] | None)
    value = cls(it={"id": UUID(int=0), "pair": (1, 2), "price": Price(5)})
    expected = {"id": str(UUID(int=0)), "pair": [1, 2], "price": {"cents": 500}}
    assert read(cls, *encode(value)).it == expected


@pytest.mark.parametrize("make", [holder, model])
@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_in_the_hour_that_repeats_is_sent(make, fold):
    when = datetime(2030, 10, 27, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Oslo"))
    cls, value = held(make(datetime), when)
    assert read(cls, *encode(value)).it.timestamp() == when.timestamp()


@dataclass
class Uncompared:
    cents: int = field(compare=False)

    def __post_init__(self):
        self.cents *= 100


CHANGING = {
    "hook": (Price(5), "Price.cents"),
    "hook, in a list": ([{"a": Price(5)}], "Price.cents"),
    "hook, in a generic class": (Box(Price(5)), "Price.cents"),
    "hook, on a field that `==` leaves out": (Uncompared(5), "Uncompared.cents"),
    "subclass": (model(Paid)(it=Disputed(id=1, reason="s3cret")), "Disputed arrives as Paid"),
    "untagged": (model(Paid | Refunded)(it=PAID), "Model.it: fits Paid and Refunded"),
    "optional field first": (model(Noted | Paid)(it=PAID), "fits Noted and Paid"),
    "NaN for None": (holder(float | None)(float("nan")), "NaN"),
}


@pytest.mark.parametrize(("value", "cause"), CHANGING.values(), ids=CHANGING)
def test_what_would_change_is_not_sent(value, cause):
    with pytest.raises(UsageError, match=cause) as caught:
        encode(value)
    assert "s3cret" not in str(caught.value)
    assert caught.value.__cause__ is None


@dataclass
class Opened:
    id: int
    kind: Literal["opened"] = field(default="opened", init=False)


@dataclass
class Salted:
    salt: InitVar[int]


class Table(BaseModel):
    """Has the mark of SQLModel's classes that skip validation."""

    model_config = {"table": True}


def test_a_class_that_skips_validation_is_taken_with_a_warning(caplog):
    assert read(list[Table], *encode([Table()])) == [Table()]
    assert "table=True" in caplog.text


@pytest.mark.parametrize("value", [Opened(1), Reminder(1)])
def test_the_first_class_of_a_union_may_have_a_tag_that_is_not_sent(value):
    assert read(Opened | Reminder, *encode(value)) == value


UNUSABLE = {
    "untagged": (Paid | Refunded, "Paid from Refunded"),
    "untagged, in a field": (holder(list[Paid | Refunded]), "Paid from Refunded"),
    "untagged lists": (list[Paid] | list[Refunded], r"list\[Paid\] from list\[Refunded\]"),
    "tag that is not sent": (Reminder | Opened, "init=False"),
    "text or bytes": (str | bytes, "text from bytes"),
    "unknown class": (holder(SimpleNamespace), "SimpleNamespace"),
    "unknown class, in a model": (model(SimpleNamespace, arbitrary_types_allowed=True), "Model"),
    "function": (holder(Callable[[], int]), "Callable"),
    "undefined name": (holder("Missing"), "Holder"),
    "value for `__init__`": (Salted, "salt"),
    "limit without effect": (Annotated[Paid, msgspec.Meta(gt=1)], "Meta"),
    "bytes under a validator": (Annotated[Invoice, pydantic.BeforeValidator(dict)], "bytes"),
}


@pytest.mark.parametrize(("annotation", "cause"), UNUSABLE.values(), ids=UNUSABLE)
def test_an_annotation_that_cant_work_is_refused(annotation, cause):
    with pytest.raises(UsageError, match=cause):
        decoder_for(annotation)


@pytest.mark.parametrize(
    ("annotation", "payload"),
    [
        (Add | Negate, {"left": 1}),
        (holder(list[Add | Negate] | dict), {"it": [{"left": 1}]}),
        (model(Paid | Refunded), {"it": {"id": 1}}),
        (list[model(dict[str, model(Paid | Refunded) | None])], [{"it": {"a": {"it": {"id": 1}}}}]),
        (model(Card | Paid), {"it": {"id": 1, "number": "4"}}),
        (model(Opened | Reminder), {"it": {"id": 1, "kind": "reminder"}}),
    ],
)
def test_json_that_fits_several_classes_is_rejected(annotation, payload):
    assert problem(annotation, payload)["problem"].startswith("fits ")


def test_a_class_in_a_union_is_read_laxly_if_it_must_be():
    payload = {"id": "1", "kind": "reminder"}
    assert problem(Reminder, payload)["problem"] == "wrong type"
    for annotation in (Reminder | Invoice, Reminder | Down):
        assert read(annotation, payload) == Reminder(1)
        assert problem(annotation, payload | {"id": "x"})["field"] == "Reminder.id"


def test_nested_trials_take_no_exponential_time():
    assert problem(Add | Negate, '{"left":' * 60 + '"x"' + "}" * 60)["problem"] == "missing tag"
    deep = '{"kind":"add","left":' * 5000 + "1" + "}" * 5000
    assert problem(Add | Negate, deep)["problem"] == "nested too deeply"


@pytest.mark.parametrize(
    ("annotation", "payload"),
    [
        (Annotated[str, msgspec.Meta(max_length=3)] | None, "abcd"),
        (Annotated[bytes, msgspec.Meta(max_length=3)], "abcd"),
        (pydantic.conbytes(max_length=3), "abcd"),
        (Command, "open"),
        (str | None, b"\xff"),
        (Annotated[list[Paid], msgspec.Meta(min_length=1)], []),
        (Annotated[list[Invoice], Field(min_length=1)], []),
        (Annotated[int, msgspec.Meta(gt=0), Field(lt=5)], "0"),
        (Defaults, {"count": 0}),
        (msgspec.defstruct("Struct", [("it", pydantic.PositiveInt)]), {"it": 0}),
        (Closed, {"lastPayment": {"id": 1}, "other": 1}),
        (Row, ["Other", {"id": 1}]),
    ],
)
def test_constraints_hold_in_any_mixture(annotation, payload):
    assert problem(annotation, payload)["expected"]


class Order(BaseModel):
    count: int
    settings: pydantic.Json[list[int]] = Field(default="[1]", validate_default=True)

    @computed_field(alias="totalPrice")
    def total(self) -> int:
        return 120 // self.count


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
def test_computed_fields_are_added_where_extra_fields_are_ignored(extra):
    class Inner(Order):
        model_config = ConfigDict(extra=extra)

    class Outer(Order):
        orders: dict[str, list[Inner]] = Field(alias="allOrders")

    value = Outer(count=1, allOrders={"a": [Inner(count=2)]})
    inner = {"count": 2, "settings": "[1]"} | ({"totalPrice": 60} if extra == "ignore" else {})
    outer = {"count": 1, "settings": "[1]", "allOrders": {"a": [inner]}, "totalPrice": 120}
    assert json.loads(encode([value])[0]) == [outer]
    assert read(Outer, *encode(value)) == value


def test_a_computed_field_that_raises_is_left_out():
    assert json.loads(encode(Order(count=0))[0]) == {"count": 0, "settings": "[1]"}


FOREIGN = {
    "JavaScript's time": (
        datetime,
        '"2030-01-31T12:00:00.000Z"',
        datetime(2030, 1, 31, 12, tzinfo=UTC),
    ),
    "Go's time": (
        datetime,
        '"2030-01-31T12:00:00.123456001+01:00"',
        datetime(2030, 1, 31, 12, 0, 0, 123456, tzinfo=timezone(timedelta(hours=1))),
    ),
    "Java's duration": (timedelta, '"PT1H30M"', timedelta(minutes=90)),
    "Go's escapes": (str, r'"\u003ca\u003e \ud83d\ude00"', "<a> 😀"),
    "PHP's escapes": (str, r'"a\/b"', "a/b"),
    "whole float": (float, "5", 5.0),
    "exponent": (float, "1.0E10", 1e10),
    "decimal as a number": (Decimal, "19.9", Decimal("19.9")),
    "64 bits": (int, "18446744073709551615", 2**64 - 1),
    "upper-case UUID": (UUID, f'"{str(UUID(int=255)).upper()}"', UUID(int=255)),
    "null": (list[int] | None, "null", None),
}


@pytest.mark.parametrize(("annotation", "text", "value"), FOREIGN.values(), ids=FOREIGN)
@pytest.mark.parametrize("library", ["dataclass", "mixed", "struct", "model"])
def test_json_is_read_as_other_languages_write_it(library, annotation, text, value):
    fields = {"it": annotation, "kind": Literal["é"]}
    if library == "model":
        cls = pydantic.create_model("It", **{name: (it, ...) for name, it in fields.items()})
    elif library == "struct":
        cls = msgspec.defstruct("It", fields.items())
    else:
        extra = [("paid", Paid | None, None)] if library == "mixed" else []
        cls = dataclasses.make_dataclass("It", [*fields.items(), *extra])
    # .NET's byte order mark, line ends of Windows, an unknown field, and an escaped tag at the end.
    payload = (
        f'\ufeff {{\r\n "$type": {{"kind": 1}},\r\n "it" : {text}, "k\\u0069nd": "\\u00e9"\r\n}}\n'
    )
    for taken in (cls, cls | Invoice):
        assert read(taken, payload).it == value


def test_json_that_earlier_releases_read_is_still_read():
    aliased = holder(Annotated[int, Field(alias="It")])
    assert read(aliased, {"It": 5}) == read(aliased, {"it": 5}) == aliased(5)
    assert read(Box[Paid], {"inside": {"id": "1"}}) == Box(PAID)
    assert read(holder(pydantic.AnyUrl), {"it": "https://example.org"}).it.host == "example.org"
    assert read(Command, '"close"') is Command.CLOSE
    assert read(Invoice | Reminder, {"id": 1}) == Reminder(1)
    mixed = dataclasses.make_dataclass("Mixed", [("id", int), ("paid", Paid)])
    assert read(mixed, {"id": "1", "paid": {"id": 1}}) == mixed(1, PAID)


@dataclass
class Quoting:
    text: str

    def __post_init__(self):
        raise ValueError(f"Object missing required field `{self.text}` - at `$.{self.text}`")


def quote(value):
    from pydantic_core import PydanticCustomError

    raise PydanticCustomError(value, value)


@pytest.mark.parametrize(
    ("annotation", "payload", "place", "kind"),
    [
        (Reminder, "s3cret", None, "malformed JSON"),
        (Paid, "s3cret", None, "malformed JSON"),
        (Reminder, {"s3cret": 1}, "Reminder.id", "missing field"),
        (Paid, {"s3cret": 1}, "Paid.id", "missing field"),
        (Invoice | Reminder, {"kind": "s3cret"}, "Invoice|Reminder.kind", "unknown tag"),
        (Invoice | Reminder, {"kind": "reminder", "id": "s3cret"}, "Reminder.id", "wrong type"),
        (Reminder, {"id": 1, "kind": "s3cret"}, "Reminder.kind", "allowed values"),
        (holder(dict[str, Reminder]), {"it": {"s3cret": {}}}, "Holder.it.id", "missing field"),
        (holder(dict[str, Paid]), {"it": {"s3cret": {}}}, "Holder.it.id", "missing field"),
        (model(dict[str, Paid]), {"it": {"s3cret": {}}}, "Model.it.id", "missing field"),
        (model(dict[int, Paid]), {"it": {"s3cret": {"id": 1}}}, "Model.it", "int_parsing"),
        (holder(dict[int, int]), {"it": {"s3cret": 1}}, "Holder.it", "wrong type"),
        (model(int, extra="forbid"), {"it": 1, "s3cret": 1}, None, "unknown field"),
        (Closed, {"lastPayment": {"id": 1}, "s3cret": 1}, None, "unknown field"),
        (Closed, {"lastPayment": {"id": "s3cret"}}, "Closed.last_payment.id", "int_parsing"),
        (model(Event), {"it": {"kind": "reminder", "id": []}}, "Model.it.id", "wrong type"),
        (
            model(Annotated[Invoice | Reminder, Field(discriminator="kind")]),
            {"it": {"kind": "s3cret"}},
            "Model.it",
            "unknown tag",
        ),
        (Quoting, {"text": "s3cret"}, None, "ValueError"),
        (list[Quoting], [{"text": "s3cret"}], None, "ValueError"),
        (
            model(Annotated[str, pydantic.AfterValidator(quote)]),
            {"it": "s3cret"},
            "Model.it",
            "invalid",
        ),
        (
            model(Annotated[str, pydantic.AfterValidator({}.__getitem__)]),
            {"it": "s3cret"},
            None,
            "KeyError",
        ),
        (str | None, b"s3cret\xff", None, "UTF-8"),
    ],
)
def test_an_invalid_payload_is_described_without_its_content(annotation, payload, place, kind):
    described = problem(annotation, payload)
    assert described.get("field") == place
    assert kind in described["problem"]
    assert "s3cret" not in str(described)


def test_the_description_names_the_handlers_annotation():
    assert (
        problem(list[Invoice | Reminder] | None, "1")["expected"]
        == "list[Invoice | Reminder] | None"
    )

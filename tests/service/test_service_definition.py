"""Payload types, and the mistakes that are found before any message comes."""

from __future__ import annotations

import itertools
import uuid
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

from ciphermq import Service
from ciphermq.errors import UsageError
from ciphermq.service.typed.decoding import decoder_for
from ciphermq.service.typed.encoding import encode
from support.queues.services import Order, bill


class Paid(msgspec.Struct, tag=True):
    id: int


class Refunded(Paid):
    pass


@dataclass
class Placed:
    id: int
    kind: Literal["placed"] = "placed"


@dataclass
class Cancelled:
    id: int
    kind: Literal["cancelled"] = "cancelled"


class Packed(pydantic.BaseModel):
    kind: Literal["packed"] = "packed"
    parcel_count: int = pydantic.Field(gt=0, alias="parcelCount")


class Shipped(Packed):
    kind: Literal["shipped"] = "shipped"


@dataclass
class Positive:
    id: pydantic.PositiveInt


@pydantic.dataclasses.dataclass
class Urgent:
    is_urgent: bool = pydantic.Field(default=False, alias="isUrgent")


class Revealed(pydantic.BaseModel):
    pin: pydantic.SecretStr

    @pydantic.field_serializer("pin", when_used="json")
    def reveal(self, pin):
        return pin.get_secret_value()


@pytest.mark.parametrize(
    ("annotation", "value", "misfit"),
    [
        (Order, Order(1), b'{"id": "1"}'),
        (list[Order], [Order(1)], b"[" * 100_000),
        (dict, {"a": 1}, b"\xff"),
        (Paid | Refunded, Refunded(1), b'{"id": 1}'),
        (Placed | Cancelled, Cancelled(1), b'{"id": 1, "kind": "lost"}'),
        (Packed, Packed(parcelCount=1), b'{"parcelCount": 0}'),
        (Packed | Shipped, Shipped(parcelCount=1), b"{}"),
        (
            Annotated[Packed | Shipped, pydantic.Field(discriminator="kind")],
            Shipped(parcelCount=1),
            b'{"parcelCount": 1}',
        ),
        (Positive, Positive(1), b'{"id": 0}'),
        (Urgent, Urgent(isUrgent=True), b"[]"),
        (list[Urgent], [Urgent(isUrgent=True)], b"{}"),
        (Revealed, Revealed(pin="1234"), b"{}"),
        (list[Packed | None], [Packed(parcelCount=1), None], b"{}"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_value_arrives_as_it_was_sent(annotation, value, misfit):
    decode = decoder_for(annotation)
    assert decode(SimpleNamespace(payload=encode(value)[0])) == value
    with pytest.raises((ValueError, msgspec.DecodeError)):
        decode(SimpleNamespace(payload=misfit))


class Varied(pydantic.BaseModel):
    pin: pydantic.SecretStr | None = None
    dose: float | None = None
    urgent: bool = pydantic.Field(default=False, serialization_alias="isUrgent")
    tags: set[int] = set()
    extra: Any = None
    local: str = pydantic.Field(default="", exclude=True)


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (Varied(pin="s3cret"), "asterisks"),
        (Varied(dose=float("inf")), "infinity"),
        (Order(float("nan")), "NaN"),
        ({"doses": [Paid(float("-inf"))]}, "infinity"),
        (Varied(urgent=True, extra="s3cret"), "aliases"),
        ([Varied(urgent=True)], "aliases"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_value_that_would_arrive_changed_is_not_sent(value, cause):
    with pytest.raises(UsageError, match=cause) as caught:
        encode(value)
    assert "s3cret" not in str(caught.value)


def test_what_a_model_leaves_to_json_is_sent():
    data, _ = encode(Varied(tags={8, 0, 16}, extra=(1, 2), local="stays here"))
    assert Varied.model_validate_json(data) == Varied(tags={0, 8, 16}, extra=[1, 2])


def test_the_order_of_a_set_refuses_no_value():
    for tags in itertools.permutations((0, 7, 8, 15, 16)):
        data, _ = encode(Varied(tags=set(tags), extra=uuid.UUID(int=1)))
        assert Varied.model_validate_json(data).tags == set(tags)


def test_no_warning_quotes_a_value(recwarn):
    with pytest.raises(UsageError):
        encode(Varied.model_construct(dose="s3cret"))
    assert not [each for each in recwarn if "s3cret" in str(each.message)]


def swapped(order: Order, message, db): ...
def no_annotation(order, db): ...
def no_db(order: Order): ...
def unknown_name(order: Missing, db): ...  # noqa: F821
def not_json(order: SimpleNamespace, db): ...
def untagged(order: Order | Placed, db): ...
def generator(order: Order, db):
    yield


async def coroutine(order: Order, db): ...


@pytest.mark.parametrize(
    "function", [swapped, no_annotation, no_db, unknown_name, not_json, untagged, generator]
)
def test_a_wrong_function_is_named(function, file):
    with pytest.raises(UsageError, match=function.__name__):
        Service("billing", database=file).handler(senders="*")(function)


@pytest.mark.parametrize(
    "options",
    [
        {"senders": None},
        {"senders": []},
        {"senders": "shop, web"},
        {"queue": "a", "group": "shop/a"},
        {"queue": ""},
        {"group": "orders"},
        {"routing_key": "a"},
        {"concurrency": 0},
        {"timeout": None},
        {"timeout": 0},
        {"max_size": "1 MiB"},
        {"key": "id"},
        {"queue": "taken"},
    ],
    ids=str,
)
def test_a_wrong_option_names_the_handler(options, file):
    service = Service("billing", database=file)
    service.handler(senders="*", queue="taken")(coroutine)
    with pytest.raises(UsageError, match="`bill`"):
        service.handler(**{"senders": "*"} | options)(bill)


@pytest.mark.parametrize(("function", "concurrency"), [(coroutine, None), (bill, 2)])
async def test_what_sqlite_cant_run_fails_at_the_start(function, concurrency, file):
    service = Service("billing", database=file)
    service.handler(senders="*", concurrency=concurrency)(function)
    with pytest.raises(UsageError, match=function.__name__):
        await service.run()
    assert not file.exists()


@pytest.mark.parametrize(
    "where", [None, "", ":memory:", "mysql://u:secret@h/d", '"postgresql://u:secret@h/d"', 5]
)
def test_a_wrong_database_is_refused_without_its_password(where):
    with pytest.raises(UsageError) as caught:
        Service("billing", database=where)
    assert "secret" not in str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize(
    "form", ["{}", "//{}", "psql 'postgresql://{}'", "jdbc:postgresql://{}", "'postgres://{}'"]
)
def test_a_wrongly_pasted_url_is_refused_with_its_remedy(form):
    with pytest.raises(UsageError, match="begins with postgresql://, without `psql`") as caught:
        Service("billing", database=form.format("u:secret@h:5432/d"))
    assert "secret" not in str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize(
    "where", ["psql -h h -d d", "$DB", "${{Postgres.URL}}", "{{ db }}", "DATABASE_URL", "h:5432"]
)
def test_a_database_that_is_unlike_a_files_name_gets_a_warning(where, caplog):
    Service("billing", database="psql.db")
    assert "SQLite file" not in caplog.text
    Service("billing", database=where)
    assert "SQLite file" in caplog.text

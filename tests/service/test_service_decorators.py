"""Handlers behind decorators, and with the lazy annotations of Python 3.14."""

import asyncio
import functools
import sys

import pytest

from ciphermq import Message, Service
from ciphermq.errors import UsageError
from ciphermq.service.handlers import is_async
from support.services import Order, billing_service, place


def passing(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def adding_last(function):
    @functools.wraps(function)
    def wrapper(order, db):
        return function(order, db, "mailer")

    return wrapper


def adding_first(function):
    @functools.wraps(function)
    def wrapper(order, db):
        return function("mailer", order, db)

    return wrapper


def adding_keyword(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args, mailer="mailer")

    return wrapper


def adding_to_any(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args, "mailer")

    return wrapper


def taking_message(function):
    @functools.wraps(function)
    def wrapper(order, db, message):
        return function(order, db)

    return wrapper


def blocking(function):
    @functools.wraps(function)
    def wrapper(*args):
        return asyncio.run(function(*args))

    return wrapper


class Counting:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *args):
        return self.__wrapped__(*args)


def plain(order: Order, db):
    return order


def with_message(order: Order, db, delivery):
    return order if delivery == "the message" else None


def with_typed_message(order: Order, db, delivery: Message):
    return order if delivery == "the message" else None


def mailer_last(order: Order, db, mailer: str):
    return order if mailer == "mailer" else None


def mailer_first(mailer: str, order: Order, db):
    return order


def mailer_by_name(order: Order, db, *, mailer):
    return order


async def coroutine(order: Order, db):
    return order


class Handlers:
    @passing
    def method(self, order: Order, db):
        return order

    @passing
    async def __call__(self, order: Order, db):
        return order


DECORATED = {
    "passing": (passing(plain), False),
    "passing the message": (passing(with_message), False),
    "passing a typed message": (passing(with_typed_message), False),
    "last argument": (adding_last(mailer_last), False),
    "last argument, stacked": (passing(adding_last(passing(mailer_last))), False),
    "last after any arguments": (adding_to_any(mailer_last), False),
    "first argument": (adding_first(mailer_first), False),
    "keyword": (adding_keyword(mailer_by_name), False),
    "taking the message": (taking_message(plain), False),
    "class": (Counting(plain), False),
    "method": (Handlers().method, False),
    "partial": (functools.partial(passing(mailer_first), "mailer"), False),
    "running a coroutine": (passing(blocking(coroutine)), False),
    "async": (passing(coroutine), True),
    "async, class": (Counting(passing(coroutine)), True),
    "async, object": (Handlers(), True),
}


@pytest.mark.parametrize(("function", "awaited"), DECORATED.values(), ids=DECORATED)
def test_a_decorated_handler_is_called_as_it_expects(function, awaited, file):
    service = Service("billing", database=file)
    service.handler(senders="*")(function)
    definition = service._handlers["billing"]
    order = definition.decode(type("Delivered", (), {"payload": b'{"id": 1}'}))
    result = function(order, "db", *["the message"] * definition.takes_message)
    assert is_async(function) == awaited
    assert (asyncio.run(result) if awaited else result) == Order(1)


def test_a_decorator_without_wraps_is_named_as_the_cause(file):
    with pytest.raises(UsageError, match=r"functools\.wraps"):
        Service("billing", database=file).handler(senders="*")(lambda *args: plain(*args))


def test_a_decorated_async_handler_runs(database, broker, shop):
    service, got = Service("billing", database="unused.db"), []

    @service.handler(senders="shop")
    @passing
    async def bill(order: Order, db):
        got.append(await db.fetchval("SELECT $1::int", order.id))

    broker.run(service, database=database.url)
    place(shop, 1)
    broker.wait_until_idle()
    assert got == [1]


LAZY = """
@service.on_start
def create_tables(db: OnlyForTypeCheckers): ...

def key(order: OnlyForTypeCheckers): ...

@service.handler(senders="*", key=key)
@passing
def bill(order: Order, db: OnlyForTypeCheckers, message: OnlyForTypeCheckers): ...

def unknown(order: list[OnlyForTypeCheckers], db): ...
"""


def test_only_the_payloads_annotation_is_evaluated():
    """From Python 3.14 on, annotations are lazy without the import."""
    names = {"service": (service := billing_service()), "Order": Order, "passing": passing}
    exec(
        ("" if sys.version_info >= (3, 14) else "from __future__ import annotations") + LAZY, names
    )
    assert service._handlers["billing"].takes_message
    with pytest.raises(UsageError, match="OnlyForTypeCheckers"):
        service.handler(senders="*", queue="other")(names["unknown"])

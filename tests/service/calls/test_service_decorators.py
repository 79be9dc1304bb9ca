"""Handlers behind decorators, and with lazy annotations."""

import asyncio
import functools
from types import SimpleNamespace

import pytest

from ciphermq import Message, Service
from ciphermq.errors import UsageError
from support.queues.services import Order, billing_service, place

pytestmark = pytest.mark.extended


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
    assert (asyncio.run(result) if awaited else result) == Order(1)


def test_a_decorator_without_wraps_is_named_as_the_cause(file):
    with pytest.raises(UsageError, match=r"functools\.wraps"):
        Service("billing", database=file).handler(senders="*")(lambda *args: plain(*args))


def wait(coroutine):
    return asyncio.run(coroutine)


def waiting(function):
    @functools.wraps(function)
    def wrapper(*args):
        return wait(function(*args))

    return wrapper


def passing_with_run(function):
    tracer = SimpleNamespace(run=lambda: None)

    @functools.wraps(function)
    def wrapper(*args):
        tracer.run()
        return function(*args)

    return wrapper


@pytest.mark.long
@pytest.mark.parametrize("decorator", [passing, passing_with_run])
@pytest.mark.parametrize("options", [{}, {"key": lambda order: 0}], ids=["any order", "key"])
def test_a_wrapper_that_returns_the_coroutine_is_async(decorator, options, database, broker, shop):
    service, got = Service("billing", database="unused.db"), []

    @service.on_start
    @decorator
    async def start(db):
        got.append(await db.fetchval("SELECT 0"))

    @service.handler(senders="shop", **options)
    @decorator
    async def bill(order: Order, db):
        got.append(await db.fetchval("SELECT $1::int", order.id))

    broker.run(service, database=database.url)
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    for number in range(1, 6):
        place(shop, number)
    broker.wait_until_idle()
    assert (got if options else sorted(got)) == list(range(6))


@pytest.mark.long
@pytest.mark.parametrize("decorator", [blocking, waiting])
@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_a_wrapper_that_runs_the_coroutine_is_plain(decorator, kind, file, database, broker, shop):
    service, got = Service("billing", database="unused.db"), []

    @service.handler(senders="shop")
    @decorator
    async def bill(order: Order, db):
        got.append(db.execute("SELECT 1").fetchone()[0])

    broker.run(service, database=file if kind == "sqlite" else database.url)
    place(shop, 1)
    broker.wait_until_idle()
    assert got == [1]


def test_a_returned_coroutine_ends_a_service_that_cant_await_it(file, broker, shop):
    service = Service("billing", database="unused.db")
    service.handler(senders="shop")(passing(coroutine))
    broker.run(service, database=file)
    place(shop, 1)
    with pytest.raises(UsageError, match=r"handler `coroutine`.*without `async`"):
        broker.wait_until_idle()
    assert broker.connect_sync("billing").queue_info("billing")["messages_ready"] == 1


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
    names = {"service": (service := billing_service()), "Order": Order, "passing": passing}
    exec(LAZY, names)
    assert service._handlers["billing"].takes_message
    with pytest.raises(UsageError, match="OnlyForTypeCheckers"):
        service.handler(senders="*", queue="other")(names["unknown"])

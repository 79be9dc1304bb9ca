"""The argument `topic`: in each database, inline, and beside the last release."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest

from ciphermq import Service
from ciphermq.errors import UsageError
from ciphermq.testing import InlineBroker
from ciphermq.testing.processes import free_port
from support.queues.deployment import make_deployment
from support.queues.services import Order, bill, billing_service, invoices, place
from support.released import environment
from support.waiting import until

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("inline", [False, True])
def test_each_subscriber_gets_one_id_in_its_topics_handler(inline, where, broker, tmp_path):
    shop = Service("shop", database=where)
    subscribers = [Service(name, database=tmp_path / name) for name in ("mail", "stock")]
    calls = []

    def note(order: Order, db, message):
        calls.append((message.queue, message.routing_key, message.id))

    for service in subscribers:
        for topic in (None, "orders", "returns"):
            service.handler(senders="shop", topic=topic)(note)
    with ExitStack() as stack:
        if inline:
            stand_in = stack.enter_context(InlineBroker())
        else:
            for service in (*subscribers, shop):
                broker.run(service, database=None)
        with shop.transaction() as db:
            nobody = shop.send(db, Order(0), to=[], topic="orders", key=1)
            sent = shop.send(
                db, Order(1), to=iter(["mail", "stock", "mail"]), topic="orders", key=1
            )
        if inline:
            assert shop.state(sent).owing == ("mail", "stock")
            assert [(it.topic, it.queue, it.to) for it in stand_in.sent(shop)] == [
                ("orders", None, ("mail", "stock"))
            ]
            stand_in.run_until_idle(*subscribers)
        else:
            broker.wait_until_idle()
        assert (shop.state(nobody).status, shop.state(sent).status) == ("unknown", "done")
    assert sorted(calls) == [(it, it, sent) for it in ("mail/topic:orders", "stock/topic:orders")]


async def test_an_async_send_has_a_copy_for_each_subscriber(database, broker):
    shop = Service("shop", database=database.url, identity=broker.identity("shop"), url=broker.url)
    async with shop.lifespan():
        for to in ((), ("mail", "stock")):
            async with shop.transaction() as db:
                sent = await shop.send_async(db, Order(1), to=to, topic="orders")
            assert sorted(shop.state(sent).owing) == list(to)


@pytest.mark.parametrize("to", [[], ["billing"]])
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"queue": "work"}, "leave out `queue`"),
        ({"exchange": "orders"}, "leave out `queue`, `exchange`"),
        ({"routing_key": "eu"}, "routing_key"),
        ({"receipts": False}, "receipts=False"),
        ({"key": 1.5}, "key"),
        ({"key": 1, "ttl": 5}, "ttl"),
        ({"to": ["shop/readers"]}, "shop/readers"),
        ({"to": ""}, "client id"),
        ({"to": [f"n{number}" for number in range(33)]}, "33"),
        *(({"topic": each}, "topic") for each in ("", "order.#", "a/b", "a\n", "x" * 65, ["a"])),
    ],
)
def test_send_refuses_what_a_topic_excludes(to, options, named, file):
    shop = Service("shop", database=file)
    with InlineBroker(), shop.transaction() as db, pytest.raises(UsageError, match=named):
        shop.send(db, "placed", **({"to": to, "topic": "orders"} | options))


@pytest.mark.parametrize("option", ["queue", "group", "exchange", "routing_key", "topic"])
def test_a_handler_refuses_what_a_topic_excludes(option):
    with pytest.raises(UsageError, match=option):
        billing_service().handler(senders="shop", **{"topic": "orders", option: "a/b"})(bill)


def test_an_inline_broker_finds_a_handler_by_its_topic(file):
    billing = billing_service()
    billing.handler(senders="shop", topic="orders")(bill)
    billing.handler(senders="nobody")(bill)
    with InlineBroker() as inline:
        inline.use(billing, database=file)
        inline.deliver(billing, Order(1), sender="shop", topic="orders")
        assert invoices(billing) == [1]
        place(Service("shop", database=file.with_name("shop.db")), 2, topic="odrers")
        with pytest.raises(AssertionError, match="odrers"):
            inline.run_until_idle(billing)


RELEASED_SERVICES = """
import asyncio, sys, ciphermq
url, shop, billing = sys.argv[1:]
shop = ciphermq.Service("shop", database="shop.db", identity=shop, url=url)
billing = ciphermq.Service("billing", database="billing.db", identity=billing, url=url)

@billing.handler(senders="shop", queue="billing/topic:orders")
def handle(text: str, db): ...

async def main():
    async with billing.lifespan():
        while billing.why_not_ready():
            await asyncio.sleep(0.05)
        await shop.run()
asyncio.run(main())
"""


@pytest.mark.long
def test_a_released_relay_broker_and_receiver_carry_a_topic(previous_release, tmp_path):
    deployment = make_deployment(tmp_path, ["shop", "billing"], port=(port := free_port()))
    identities = [deployment.identity(name) for name in ("shop", "billing")]
    shop = Service("shop", database=tmp_path / "shop.db", identity=identities[0])
    *_, last = place(shop, 1, 2, topic="orders", key=1)
    variables = environment(previous_release) | {
        "CIPHERMQ_HTTP__ADDRESS": f"127.0.0.1:{free_port()}"
    }
    with ExitStack() as stack:
        for words in (
            ("-m", "ciphermq", "server", "--config", deployment.config),
            ("-c", RELEASED_SERVICES, f"cmq://127.0.0.1:{port}", *identities),
        ):
            process = subprocess.Popen([sys.executable, *words], cwd=tmp_path, env=variables)
            stack.callback(stack.enter_context(process).kill)
        until(lambda: shop.state(last).status == "done", "the receipts")

"""Each access rule that a guide or an error prints is applied to a running pair of services."""

from __future__ import annotations

import contextlib
import itertools
import re
import sqlite3

import pytest

from ciphermq import Service, sync
from ciphermq.errors import AccessRefused
from ciphermq.testing.services import ServiceThread, wait_while
from support.queues.background import background_broker
from support.queues.deployment import make_deployment
from support.user.pages import DOCS, section
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PRINTED = {
    page.name: block
    for page in sorted(DOCS.rglob("*.md"))
    for block in re.findall(r"^```toml\n(.*?)^```$", page.read_text(), re.M | re.S)
    if "[[access.rules]]" in block
}
CLOSED = """default_exchange = "closed"
[[access.rules]]
clients = ["shop"]
actions = ["publish"]
objects = ["queue:billing", "queue:work"]
keep_ownership = true
"""


class Pair:
    """A sending and a receiving service, on a broker whose rules can change. The receiver has a
    queue of its own, which a rule may take away by accident."""

    def __init__(self, stack, directory, rules="", sender="shop", receiver="billing"):
        self.stack, self.directory, self.sender, self.receiver = stack, directory, sender, receiver
        self.deployment = make_deployment(directory, clients=(sender, receiver))
        config = self.deployment.config
        self.beginning = config.read_text().partition("\n[access]\n")[0] + "\n[access]\n"
        config.write_text(self.beginning + rules)
        self.broker = stack.enter_context(background_broker(self.deployment, rereads=True))
        self.handled, self.numbers, self.threads = [], itertools.count(), []
        stack.callback(self.stop)

    def connect(self, name):
        return sync.connect(self.broker.url, identity=self.deployment.identity(name))

    def apply(self, rules):
        reloader = self.broker.server._access_rules
        before = reloader.counters["access_reloads"]
        self.deployment.config.write_text(self.beginning + rules.removeprefix("[access]\n"))
        self.broker._loop.call_soon_threadsafe(reloader.reload_soon)
        until(lambda: reloader.counters["access_reloads"] > before, "the reload")

    def start(self, *routes):
        """Start both anew. The sender gets a new database, and so a new queue for receipts."""
        self.stop()
        self.sending = Service(self.sender, database="unused.db")
        receiving = Service(self.receiver, database="unused.db")
        for route in routes or [{"queue": "work"}]:

            @receiving.handler(senders=[self.sender], **route)
            def record(text: str, db):
                self.handled.append(text)

        self.outbox = self.directory / f"{next(self.numbers)}.db"
        for service, file in (receiving, self.directory / "inbox.db"), (self.sending, self.outbox):
            identity = self.deployment.identity(service.name)
            self.threads.append(ServiceThread(service, file, identity, self.broker.url))
            wait_while(self.threads[-1].why_not_ready, TIMEOUT)

    def stop(self):
        while self.threads:
            self.threads.pop().close()

    def deliver(self, **route):
        text = f"message {next(self.numbers)}"
        with self.sending.transaction() as db:
            self.sending.send(db, text, to=self.receiver, **(route or {"queue": "work"}))
        until(lambda: all(each.check() for each in self.threads) and text in self.handled, text)

    def await_receipts(self):
        with contextlib.closing(sqlite3.connect(self.outbox)) as db:
            count = "SELECT count(*) FROM ciphermq_outbox_waiting"
            until(lambda: db.execute(count).fetchone() == (0,), "the receipts")

    def check_work(self, **route):
        self.deliver(**route)
        self.await_receipts()


@pytest.fixture
def pair(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda *words, **named: Pair(stack, tmp_path, *words, **named)


def as_table(text):
    """The rule that `text` suggests, typed as the guide says."""
    members = re.search(r"\{(clients.*?)\}", text)[1]
    return "[[access.rules]]\n" + re.sub(r", (\w+ = )", r"\n\1", members) + "\n"


def test_every_printed_rule_has_a_test():
    # The ready-made programs are no services, so their guide's own test applies its rule.
    for_services = set(PRINTED) - {"sender-and-receiver.md"}
    assert for_services == {"access.md", "celery.md", "outbox.md", "patterns.md"}


def test_the_rule_for_subscribers_lets_a_service_bind_and_consume(pair, caplog):
    both = pair()
    with both.connect("shop") as shop:
        shop.declare_exchange("orders", "topic")
    both.start()
    both.apply(PRINTED["patterns.md"])
    both.check_work()
    assert "take rights" not in caplog.text
    both.start({"queue": "work"}, {"queue": "events", "exchange": "orders", "routing_key": "eu.#"})
    both.check_work()
    both.deliver(exchange="orders", routing_key="eu.de", receipts=False)


def test_the_rule_for_a_shared_prefix_opens_its_queues(pair, caplog):
    both = pair(sender="web", receiver="worker")
    with both.connect("web") as web:
        web.declare_queue("shop.celery")
    both.start()
    both.apply(PRINTED["celery.md"])
    both.check_work()
    assert "take rights" not in caplog.text
    both.start({"queue": "work"}, {"queue": "shop.celery"})
    both.check_work()
    both.check_work(queue="shop.celery")


def test_the_rules_that_restrict_clients_allow_only_the_named_objects(pair, caplog):
    both = pair(receiver="carol")
    with both.connect("admin") as admin:
        admin.declare_queue("orders")
        admin.declare_exchange("news", "fanout")
    both.apply(PRINTED["access.md"])
    for _ in range(2):
        both.start({"queue": "orders"}, {"exchange": "news"})
        both.check_work(queue="orders")
        both.deliver(exchange="news", receipts=False)
    with both.connect("carol") as carol, pytest.raises(AccessRefused):
        carol.declare_queue("work")


@pytest.mark.parametrize("source", ["guide", "broker's log"])
def test_the_rule_for_receipts_lets_them_through(pair, caplog, source):
    both = pair(CLOSED)
    both.start()
    both.deliver()

    def refusals():
        return [each for each in caplog.messages if each.startswith("access refused client=bill")]

    until(refusals, "the refused receipt")
    rule = PRINTED["outbox.md"] if source == "guide" else as_table(refusals()[0])
    both.apply(CLOSED + rule)
    both.deliver()
    assert "take rights" not in caplog.text
    both.start()
    both.check_work()


def test_the_suggested_rule_for_replies_holds_for_every_reply_queue(pair):
    both = pair(CLOSED + PRINTED["outbox.md"])
    both.start()

    def reply_to_a_new_client():
        with both.connect("shop") as shop, both.connect("billing") as billing:
            shop.declare_queue(name := f"shop/replies-{next(both.numbers):024x}")
            billing.sender("shop", queue=name).send("the reply")

    with pytest.raises(AccessRefused) as refused:
        reply_to_a_new_client()
    both.apply(CLOSED + PRINTED["outbox.md"] + as_table(str(refused.value)))
    reply_to_a_new_client()
    both.check_work()


def test_the_references_rule_for_dead_letters_lets_them_through(pair):
    both = pair('foreign_dead_letters = "refuse"\n')
    both.start()
    with both.connect("shop") as shop:
        shop.declare_queue("failures")
    both.apply(as_table(section("security/access", "Dead letters")))
    with both.connect("shop") as shop, both.connect("billing") as billing:
        billing.declare_queue("risky", dead_letter_exchange="", dead_letter_key="failures")
        shop.sender("billing", queue="risky").send("unusable")
        with billing.receiver("risky", senders=["shop"]) as receiver:
            next(iter(receiver)).reject("unusable")
        until(lambda: shop.queue_info("failures")["messages_ready"], "the dead letter")
    both.check_work()


def test_a_rule_that_restricts_a_running_service_is_logged(pair, caplog):
    both = pair()
    both.start()
    both.apply(PRINTED["patterns.md"].replace("keep_ownership = true", ""))
    until(lambda: "may not consume queue 'work' any more" in caplog.text, "the ended consumer")
    (line,) = (each for each in caplog.messages if re.search("take rights.*client=billing", each))
    assert "keep_ownership" in line
    while both.threads:
        with contextlib.suppress(AccessRefused):
            both.stop()

"""What Sentry's SDK uploads. It patches its whole process, so one program makes all the events.

The SDK has its default integrations.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import secrets
import subprocess
import sys

import pytest

from ciphermq import Service
from support.queues.services import Order, place
from support.user.pages import programs
from support.waiting import until

pytestmark = pytest.mark.long

SERVICE = """
import functools, json, logging, os, threading
import sentry_sdk
import ciphermq
from ciphermq._common import limits
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.services import wait_while

class Printing(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        with printing:
            print(json.dumps(envelope.headers, default=str), flush=True)
        for item in envelope.items:
            with printing:
                print(item.get_bytes().decode(), flush=True)

printing = threading.Lock()
limits.NACK_BACKOFF_INITIAL = 0.01
sentry_sdk.init = functools.partial(
    sentry_sdk.init, dsn="http://key@127.0.0.1/1", transport=Printing, **OPTIONS
)
SET_UP
service = ciphermq.Service("billing", database="billing.db")
"""
PROGRAM = """
def look_up_price(card):
    try:
        {}["price"]
    except KeyError as error:
        raise LookupError("the price list is empty") from error

@service.handler(senders="billing")
def bill(order: dict, db, message):
    if order["way"] == "reject":
        message.reject("unwanted")
    else:
        look_up_price(order["card"])

def main():
    card = os.environ["CARD"]
    with TemporaryBroker() as broker, broker.connect_sync("shop") as shop:
        broker.connect_sync("billing").update_queue("billing", max_tries=4)
        broker.run(service, database="billing.db")
        for order in ({"way": "raise", "card": card}, {"way": "reject", "card": card}, [card]):
            with service.transaction() as db:
                sent = service.send(db, order, to="billing")
            wait_while(lambda: None if service.state(sent).status == "rejected" else "waits", 120)
        shop.update_queue("shop", max_tries=4)
        with shop.sender(to="shop") as sender:
            sender.send(card)
        shop.receiver(limit=4).run(lambda message: look_up_price(message.payload))
    try:
        look_up_price(card)
    except LookupError:
        logging.getLogger("application").exception("its own")

main()
"""
DECODING = """
import dataclasses, enum, msgspec, pydantic

class Brand(enum.Enum):
    VISA = "visa"

class Struct(msgspec.Struct):
    card: Brand

class Model(pydantic.BaseModel):
    card: int

@dataclasses.dataclass
class Checked:
    card: str
    def __post_init__(self):
        int(self.card)

class Validated(pydantic.BaseModel):
    card: str
    @pydantic.field_validator("card")
    def look_up(cls, card):
        return {}[card]

card = os.environ["CARD"]
checked = Checked("1")
checked.card = card
values = [Struct(card), checked, *(it.model_construct(card=card) for it in (Model, Validated))]
sends = []
for number, value in enumerate(values):
    def handle(order: type(value), db):
        pass
    service.handler(senders="billing", queue=f"q{number}", batch=4, key=repr)(handle)
    sends += [(f"q{number}", it) for it in ({"card": card}, {card: 1}, card, card.encode("utf-16"))]
    sends.append(("billing", [number]))

@service.handler(senders="billing")
def forward(numbers: list[int], db):  # `send` decodes a value to check it
    service.send(db, values[numbers[0]], to="billing")
    raise LookupError

with TemporaryBroker() as broker:
    client = broker.connect_sync("billing")
    client.update_queue("billing", max_tries=1)
    for number in range(len(values)):
        client.declare_queue(f"q{number}")
    broker.run(service, database="billing.db")
    with service.transaction() as db:
        sent = [service.send(db, it, to="billing", queue=queue) for queue, it in sends]
    for each in sent:
        wait_while(lambda: None if service.state(each).status == "rejected" else "waits", 120)
"""
LIBRARIES = """
import asyncio, http.server, subprocess, urllib.request
import httpx, sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

class Accepting(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()
    def log_message(self, *_):
        pass

web = http.server.HTTPServer(("127.0.0.1", 0), Accepting)
threading.Thread(target=web.serve_forever, daemon=True).start()
logging.getLogger().setLevel(logging.INFO)
sentry_sdk.set_tag("region", "north")
url = os.environ["DATABASE_URL"]
engine = sa.create_engine(url.replace(":", "+psycopg:", 1))
INSERT = sa.text("INSERT INTO cards VALUES (:card)")
with engine.begin() as db:
    db.execute(sa.text("CREATE TABLE cards (card text PRIMARY KEY)"))

def note_call(job):
    sentry_sdk.set_tag(f"job-{job['number']}", "yes")
    logging.getLogger("application").info("working on job %d", job["number"])

def store(job: dict, db):
    note_call(job)
    card = job["card"]
    address = f"http://127.0.0.1:{web.server_port}/{card}?card={card}"
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(address).close()
    httpx.get(address, trust_env=False)
    subprocess.run(["true", card])
    db.execute(sa.text(f"SELECT '{card}'"))
    if job["number"] == 1:
        logging.getLogger("application").error("its own")
    db.execute(INSERT, {"card": card})

async def store_async(job: dict, db):
    note_call(job)
    if job["number"] == 1:
        logging.getLogger("application").error("its own")
    await db.execute(INSERT, {"card": job["card"]})

def store_received(message):
    with engine.begin() as db:
        store(json.loads(message.payload), db)

kind = os.environ["KIND"]
database = create_async_engine(url.replace(":", "+asyncpg:", 1)) if kind == "async" else engine
cards = [os.environ["CARD"] + end for end in "0120"]  # the last violates the primary key
jobs = [{"number": number, "card": card} for number, card in enumerate(cards)]
with TemporaryBroker() as broker:
    client = broker.connect_sync("billing")
    client.update_queue("billing", max_tries=1)
    with client.sender("billing") as sender:
        for job in jobs:
            sender.post(json.dumps(job))
    if kind == "receiver":
        client.receiver(limit=4).run(store_received)
    else:
        options = {"senders": "billing", "concurrency": 1, "batch": 4 if kind == "batch" else 1}
        service.handler(**options)(store_async if kind == "async" else store)
        broker.run(service, database=database)
        broker.wait_until_idle(allow_errors=True)
sentry_sdk.flush()
"""
FATAL = """
import logging.config
logging.config.dictConfig({"version": 1})

@service.on_start
def fail(db):
    card = os.environ["CARD"]
    raise LookupError("no prices")
"""
ALL_STACKS = {"attach_stacktrace": True, "add_full_stack": True}
CARD = f"card{secrets.token_hex(8)}"


def run_with_sentry(directory, program, *arguments, options=ALL_STACKS, **environment):
    (set_up,) = programs("operations/monitoring", heading="Report failed messages to Sentry")
    source = SERVICE.replace("SET_UP", set_up).replace("OPTIONS", repr(options))
    (directory / "app.py").write_text(source + program)
    command = [sys.executable, *arguments]
    variables = os.environ | {"CARD": CARD} | environment
    return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True)


def test_sentry_gets_no_content_of_a_payload_that_cant_be_decoded(tmp_path):
    ended = run_with_sentry(tmp_path, DECODING, "app.py")
    assert ended.returncode == 0, ended.stderr
    assert "invalid-payload" in ended.stdout
    assert '"UsageError"' in ended.stdout
    assert [it for it in re.split(r"[,\n]", ended.stdout + ended.stderr) if CARD in it] == []


@pytest.mark.parametrize("name", ["LookupError", "IdentityNotFound"])
def test_sentry_gets_the_error_that_ends_the_command(name, broker, tmp_path):
    identity = broker.identity("billing") if name == "LookupError" else tmp_path / "missing"
    ended = run_with_sentry(tmp_path, FATAL, "-m", "ciphermq", "run", "app", "--identity", identity)
    (event,) = [it for it in map(json.loads, ended.stdout.splitlines()) if "logentry" in it]
    assert event["exception"]["values"][-1]["type"] == name
    assert '"vars"' not in ended.stdout
    assert ended.returncode != 0
    assert ended.stderr.count("Traceback") == (name == "LookupError")


def test_sentry_gets_first_and_last_failures_without_variables(tmp_path):
    ended = run_with_sentry(tmp_path, PROGRAM, "app.py")
    assert ended.returncode == 0, ended.stderr
    uploads = [json.loads(line) for line in ended.stdout.splitlines()]
    *events, own = [each for each in uploads if "logentry" in each]

    def exceptions(event):
        return event.get("exception", {}).get("values", [])

    chain = ["KeyError", "LookupError"]
    assert [
        (each["logentry"]["message"].removesuffix("%s"), [it["type"] for it in exceptions(each)])
        for each in events
    ] == [
        ("a handler failed", chain),
        ("a message is rejected", chain),
        ("a message is rejected", []),
        ("a message is rejected", []),
        ("a handler failed", chain),
        ("a handler failed", chain),
    ]
    frame = exceptions(events[0])[-1]["stacktrace"]["frames"][-1]
    assert (frame["module"], frame["function"]) == ("__main__", "look_up_price")
    assert "raise LookupError" in frame["context_line"]

    ours = json.dumps([each for each in uploads if each is not own])
    assert CARD not in ours
    assert '"vars"' not in ours  # so no key either, in whatever encoding
    assert CARD in json.dumps(own)  # the application's own events keep their variables


@pytest.mark.parametrize("kind", ["plain", "async", "batch", "receiver"])
def test_no_integration_uploads_a_payload(tmp_path, database, kind):
    """Each call also has its own tags, breadcrumbs and trace."""
    ended = run_with_sentry(
        tmp_path, LIBRARIES, "app.py", options={}, DATABASE_URL=database.url, KIND=kind
    )
    assert ended.returncode == 0, ended.stderr
    assert [it for it in re.split(r"[,\n]", ended.stdout) if CARD in it] == []

    *own, failure = [it for it in map(json.loads, ended.stdout.splitlines()) if "logentry" in it]
    assert {each["logentry"]["message"] for each in own} == {"its own"}
    assert "violates unique constraint" in failure["exception"]["values"][-1]["value"]
    for event, number in (*((each, 1) for each in own), (failure, 3)):
        assert event["tags"] == {"region": "north", f"job-{number}": "yes"}
        messages = [each.get("message") or "" for each in event["breadcrumbs"]["values"]]
        assert [it for it in messages if "job" in it] == [f"working on job {number}"]
    assert "INSERT" in messages
    traces = [each["contexts"]["trace"]["trace_id"] for each in (*own, failure)]
    assert len(set(traces)) == len(traces)


def test_first_and_last_timeouts_are_errors(database, broker, shop, caplog):
    service = Service("billing", database=database.url)

    @service.handler(senders="shop", timeout=0.2)
    async def hang(order: Order, db):
        await asyncio.Event().wait()

    broker.run(service, database=database.url)
    (message_id,) = place(shop, 1)
    until(lambda: shop.state(message_id).status == "rejected")
    errors = [each for each in caplog.records if each.levelname == "ERROR" and each.exc_info]
    assert [each.exc_info[0] for each in errors] == [TimeoutError] * 2
    assert caplog.text.count("a handler has timed out") > 2


IDLE = """
import asyncio, asyncpg
from ciphermq.client.outbox.postgres import postgres_tables

postgres_tables.OUTBOX_LEASE = 1.0

@service.handler(senders="billing", transaction=False)
def ignore(job: str):
    pass

async def wait_for_renewals():
    db = await asyncpg.connect(os.environ["DATABASE_URL"])
    query = "SELECT fence AS applications FROM ciphermq_outbox_relay"
    first = await db.fetchval(query)
    while await db.fetchval(query) < first + 4:
        await asyncio.sleep(0.1)
    await db.close()

with TemporaryBroker() as broker:
    broker.run(service, database=os.environ["DATABASE_URL"])
    asyncio.run(wait_for_renewals())
    sentry_sdk.capture_message("an event with breadcrumbs")
"""


def test_sentry_records_the_applications_queries_but_no_poll(database, tmp_path):
    options = {"traces_sample_rate": 1.0}
    ended = run_with_sentry(tmp_path, IDLE, "app.py", options=options, DATABASE_URL=database.url)
    assert ended.returncode == 0, ended.stderr
    queries = set(re.findall(r'"((?:SELECT|UPDATE|INSERT|BEGIN|COMMIT)[^"]*)', ended.stdout))
    assert queries == {"SELECT fence AS applications FROM ciphermq_outbox_relay"}

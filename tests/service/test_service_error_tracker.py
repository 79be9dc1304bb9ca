"""What Sentry's SDK uploads. It patches its whole process, so one program makes all the events."""

from __future__ import annotations

import asyncio
import json
import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq import Service
from support.services import Order, place
from support.waiting import until

pytestmark = pytest.mark.extended

SERVICE = """
import functools, logging, os, threading
import sentry_sdk
import ciphermq
from ciphermq._common import limits
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.services import wait_while

class Printing(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            with printing:
                print(item.get_bytes().decode(), flush=True)

printing = threading.Lock()
limits.NACK_BACKOFF_INITIAL = 0.01
sentry_sdk.init = functools.partial(
    sentry_sdk.init,
    dsn="http://key@127.0.0.1/1", transport=Printing, auto_enabling_integrations=False,
    attach_stacktrace=True, add_full_stack=True,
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
FATAL = """
import logging.config
logging.config.dictConfig({"version": 1})

@service.on_start
def fail(db):
    card = os.environ["CARD"]
    raise LookupError("no prices")
"""
GUIDE = Path(__file__).resolve().parents[2] / "docs" / "guides" / "error-tracker.md"
CARD = f"card{secrets.token_hex(8)}"


def run_with_sentry(directory, program, *arguments):
    (set_up,) = re.findall(r"(?s)```python\n(.*?)```", GUIDE.read_text())
    (directory / "app.py").write_text(SERVICE.replace("SET_UP", set_up) + program)
    command = [sys.executable, *arguments]
    variables = os.environ | {"CARD": CARD}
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

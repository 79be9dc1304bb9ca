"""A wrong argument fails at the call, is named, and changes nothing.

Methods and their parameters are found by introspection, so a new one is covered without a change
here, except for a valid value of each parameter that has no default.
"""

from __future__ import annotations

import asyncio
import enum
import inspect
import io
import math
import re
import uuid
from datetime import UTC, datetime
from decimal import Decimal

import pytest

import ciphermq
from ciphermq.errors import CipherMQError, ConnectionLost, UnknownReceiver, UsageError
from ciphermq.protocol.cmq2 import frames
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

NEVER_RIGHT = (object(), 1j, math.nan)
SOMETIMES_RIGHT = (
    *(None, -1, 0.5, 2**64, 10**400, math.inf, b"x", [None], {"key": 1}),
    *("\ud800", "\0" * 1000, "x" * 70_000),
)
REQUIRED = {
    "to": "bob",
    "client": "bob",
    "name": "bob/absent",
    "queue": "absent",
    "exchange": "absent",
    "what": "queues",
    "payload": b"payload",
    "messages": [b"payload"],
    "message_id": "01900000-0000-7000-8000-000000000000",
    "broker_id": "01900000-0000-7000-8000-000000000000",
    "source": "source",
    "until_ms": 0,
    "since": datetime(2000, 1, 1, tzinfo=UTC),
}
SETTLING = ("nack", "release", "reject")


def parameters_of(target):
    """Yields each documented method's name with each of its parameters."""
    for name, function in inspect.getmembers(type(target), inspect.isfunction):
        if not function.__module__.startswith("ciphermq"):
            continue
        if name.startswith("_") or name == "close" or "Internal:" in inspect.getdoc(function):
            continue
        for parameter in inspect.signature(getattr(target, name)).parameters.values():
            if parameter.name == "properties":
                yield name, parameter.replace(name="max_tries")
            elif parameter.kind is not parameter.VAR_KEYWORD:
                yield name, parameter


async def call(method, *positional, **keywords):
    if isinstance(method.__self__, ciphermq.sync.Client | ciphermq.sync.Sender):
        result = await asyncio.to_thread(method, *positional, **keywords)
        return await asyncio.to_thread(list, result) if inspect.isgenerator(result) else result
    result = method(*positional, **keywords)
    if method.__name__ == "transaction":
        result.__enter__()
    while inspect.isawaitable(result):
        result = await result
    return [row async for row in result] if inspect.isasyncgen(result) else result


async def error_of(method, parameter, value, valid):
    """What the method raises when only this argument is wrong; None if it accepts the value."""
    valid = {**REQUIRED, "file": io.BytesIO(b"payload"), **valid}
    keywords = {
        each.name: valid[each.name]
        for each in inspect.signature(method).parameters.values()
        if each.default is each.empty and each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)
    }
    if parameter.name == "position":
        keywords.update(source="source")
    if method.__name__ == "request":  # nobody replies, so a right call must fail at once too
        keywords.update(durable=False, to="carol")
    try:
        if parameter.kind is parameter.VAR_POSITIONAL:
            await call(method, *keywords.values(), value)
        else:
            await call(method, **{**keywords, parameter.name: value})
    except Exception as error:  # noqa: BLE001 - the caller judges it
        return error
    return None


async def faults_of(target, without="", **valid):
    faults = []
    for name, parameter in parameters_of(target):
        if name == without:
            continue
        method, where = getattr(target, name), f"{name}({parameter.name}="
        for value in NEVER_RIGHT:
            error = await error_of(method, parameter, value, valid)
            is_named = re.search(parameter.name.rstrip("s").replace("_", "."), str(error))
            # Any value is true or false.
            if parameter.annotation != "bool" and not (isinstance(error, UsageError) and is_named):
                faults.append(f"{where}{value!r}): {error!r:.150}")
        for value in () if name in SETTLING else SOMETIMES_RIGHT:
            error = await error_of(method, parameter, value, valid)
            allowed = (CipherMQError, OSError) if parameter.name == "file" else CipherMQError
            if error and (isinstance(error, ConnectionLost) or not isinstance(error, allowed)):
                faults.append(f"{where}{value!r:.20}): {error!r:.150}")
    return faults


async def test_no_argument_of_any_method_breaks_the_connection(alice, bob, broker, tmp_path):
    await bob.register_key()
    await bob.declare_queue("held")
    await bob.declare_queue("absent")
    asked = asyncio.create_task(alice.request("bob", "question", timeout=TIMEOUT))
    async with bob.receiver(limit=1) as receiver:
        batch = await receiver.next_batch()
        with ciphermq.Outbox(tmp_path / "outbox", plaintext=True) as outbox:
            faults = []
            for target in (batch, batch[0], bob, bob.groups, bob.sender("bob", queue="held")):
                faults += await faults_of(target, outbox=outbox)
        assert not faults, "\n".join(faults)
        assert not batch[0].settled
        batch[0].reject("checked")
    await asked
    assert bob.connections == 1
    assert broker.queue("dead.bob") == (1, 0)


async def test_the_blocking_client_refuses_the_same(bob, broker, tmp_path):
    await bob.register_key()
    await bob.declare_queue("absent")
    client = await asyncio.to_thread(ciphermq.sync.connect, broker.url, identity=bob.identity)
    try:
        sender = await asyncio.to_thread(client.sender, "bob")
        with ciphermq.Outbox(tmp_path / "outbox", plaintext=True) as outbox:
            faults = await faults_of(client, outbox=outbox) + await faults_of(sender)
        assert not faults, "\n".join(faults)
        assert client._client.connections == 1
    finally:
        await asyncio.to_thread(client.close)


async def test_outbox_inbox_relay_and_receiver_refuse_the_same(bob, tmp_path):
    await bob.register_key()
    with (
        ciphermq.Outbox(tmp_path / "outbox", identity=bob.identity, receipts=True) as outbox,
        ciphermq.Inbox(tmp_path / "inbox") as inbox,
    ):
        async with bob.relay(outbox) as relay:
            faults = await faults_of(relay, without="run")
        with outbox.transaction():
            faults += await faults_of(outbox)
        await bob.sender("bob").send("payload")
        async with bob.receiver(inbox=inbox, timeout=TIMEOUT) as receiver:
            message = await receiver.next()
            faults += await faults_of(inbox, work=message, effect=print)
            assert not message.settled
            receiver.stop()
            faults += await faults_of(receiver, handler=asyncio.sleep)
    assert not faults, "\n".join(faults)
    assert bob.connections == 1


@pytest.mark.both_engines
async def test_a_message_is_settled_only_by_a_call_that_succeeds(alice, bob):
    await bob.register_key()
    await alice.sender("bob").send_many([b"payload"] * 50)
    async with bob.receiver() as receiver:
        messages = list(await receiver.next_batch())
        for name, parameter in parameters_of(messages[0]):
            for value in SOMETIMES_RIGHT if name in SETTLING else ():
                message = messages.pop()
                error = await error_of(getattr(message, name), parameter, value, {})
                assert error is None or isinstance(error, UsageError)
                assert message.settled is (error is None)
    await bob.queue_info("bob")
    assert bob.connections == 1


@pytest.mark.parametrize("messages", ['[{"id": 1}]', {"id": 1}, b"payload"])
async def test_one_payload_is_not_taken_for_many(alice, bob, broker, tmp_path, messages):
    await bob.register_key()
    with pytest.raises(UsageError, match="`messages`"):
        await alice.sender("bob").send_many(messages)
    with ciphermq.Outbox(tmp_path / "outbox", plaintext=True) as outbox:
        with pytest.raises(UsageError, match="`messages`"), outbox.transaction():
            outbox.add_many(messages, to="bob")
        assert outbox.promised == 0
    assert broker.queue("bob") == (0, 0)


async def test_values_that_stand_for_text_and_numbers_are_taken(alice, bob):
    queue = uuid.uuid4()
    reasons = enum.Enum("Reasons", {"LATE": "late"})
    await bob.register_key()
    await bob.declare_queue(queue)
    sender = alice.sender({"bob"}, queue=str(queue), ttl=Decimal(600), batch_bytes=0.1 * 2**20)
    assert await sender.send_many({"one": 1}.keys()) == 1
    await sender.send("two", headers=[("name", "value")])
    async with bob.receiver(str(queue), max_payload=math.inf, timeout=math.inf) as receiver:
        (await receiver.next()).reject(reasons.LATE)
        assert (await receiver.next()).headers == {"name": "value"}
    (dead,) = await bob.fetch(f"dead.{queue}")
    assert dead.dead.reason == "late"


async def test_errors_give_the_next_step(alice):
    with pytest.raises(UsageError, match=r"'attempt'.*int"):
        await alice.sender("bob").send("payload", headers={"kind": "order", "attempt": 1})
    with pytest.raises(UnknownReceiver, match="queue='jobs'"):
        await alice.sender("jobs").send("payload")


async def test_a_malformed_request_is_never_sent(alice):
    with pytest.raises(UsageError, match="queue"):
        await alice.ask(frames.Purge, queue=None)
    await alice.declare_queue("jobs")
    assert alice.connections == 1


@pytest.mark.parametrize("method", ["purge", "declare_queue", "update_queue"])
@pytest.mark.parametrize("is_connected", [True, False])
async def test_a_call_that_waits_at_close_has_lost_its_connection(
    alice, broker, method, is_connected
):
    if is_connected:
        alice._context.connection.current._answered = lambda _: None  # the answer is late
        alice._context.connection.current._refused = lambda *_: None
    else:
        await broker.stop()
    waiting = asyncio.create_task(getattr(alice, method)("jobs"))
    await asyncio.sleep(0)
    await alice.close()
    with pytest.raises(ConnectionLost):
        await waiting
    with pytest.raises(UsageError, match="closed"):
        await getattr(alice, method)("jobs")

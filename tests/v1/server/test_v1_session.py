"""The 1.x line protocol against a real broker: its commands, its faults, the order of replies."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable
from typing import Any

import pytest
from nacl import bindings

from ciphermq._common import limits
from ciphermq.protocol.cmq2.frames import Consume, Declare, List, Peek, Status
from ciphermq.server.settings.access_rules import AccessSection
from ciphermq.transport.options import LinkOptions
from ciphermq.v1.catalog import v1_catalog
from ciphermq.v1.protocol.codec import MAX_LINE
from support.queues.server_rig import Rig, batch
from support.queues.v1_clients import TLS_1_2, TLS_1_3, encode
from support.waiting import until_async
from v1.helpers.v1_rig import V1Rig, message

pytestmark = pytest.mark.extended

PUBLIC = encode(bindings.crypto_scalarmult_base(bytes(range(32))))


# --- commands -----------------------------------------------------------------------------------


@pytest.mark.parametrize("tls", [TLS_1_2, TLS_1_3], ids=["TLS 1.2", "TLS 1.3"])
async def test_every_command_has_its_reply(v1_rig: V1Rig, tls: ssl.TLSVersion) -> None:
    peer = await v1_rig.peer("alice", tls)
    for line, reply in [
        ("declare_queue q", "Queue declared"),
        ("declare_queue q", "Queue declared"),
        ("declare_queue", "Missing queue name"),
        ("declare_queue ", "Missing queue name"),
        ("declare_exchange x", "Exchange declared"),
        ("bind q x k", "Queue bound"),
        ("bind q x k", "Queue bound"),
        ("bind q x", "Missing parameters"),
        ("fetch q", "No messages"),
        (f"publish x k {message('m-1')}", "ACK m-1"),
        (f"publish x k {message('m-1')}", "ACK m-1"),
        ("publish x k", "Missing parameters"),
        ("resend m-1", "Resend requested"),
        ("resend m-2", "Message ID not found"),
        ("resend ", "Missing message ID"),
        ("ack m-1", "ACK_CONFIRMED m-1"),
        ("ack ", "Missing message ID"),
        ("get_public_key alice", "Public key not found"),
        (f"register_public_key {PUBLIC}", "Public key registered"),
        ("get_public_key alice", f"Public key: {PUBLIC}"),
        ("get_key alice", f"Public key: {PUBLIC}"),
        (f"register_key {PUBLIC}", "Public key registered"),
        (f"register_key alice {PUBLIC}", "Public key registered"),
        ("get_public_key ", "Missing client ID"),
        ("consume q", "Subscribed to queue"),
    ]:
        assert await peer.ask(line) == reply, line
    assert await peer.message() == "m-1"
    assert await peer.ask("hello") == "Unknown command"
    assert await peer.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert await peer.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert v1_rig.broker.queue("q") == (0, 0)


BAD_LINES = [
    ("bind nowhere x k", "Error: .*'nowhere'"),
    ("bind q nowhere k", "Error: .*'nowhere'"),
    (f"publish nowhere k {message('m')}", "Error: .*'nowhere'"),
    (f"publish x other {message('m')}", "Error: .*bound"),
    ("publish x k {}", "Invalid message format: .*'message_id' is missing"),
    (f"publish x k {message('a b')}", "Invalid message format: .*white space"),
    ("publish_batch x k {}", "Invalid batch format: "),
    ("publish_batch x k []", "Invalid batch format: "),
    ("fetch nowhere", "Error: .*'nowhere'"),
    ("declare_queue dead.q", "Error: "),
    ("register_public_key AAAA", "Error: .*public key"),
    (f"register_key bob {PUBLIC}", "Error: 'alice'.*'bob'"),
    ("x" * (MAX_LINE + 1), f"Error: .*{MAX_LINE}"),
]


async def test_a_bad_line_gets_one_error(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    for line, reply in BAD_LINES:
        said = await peer.ask(line)
        assert re.match(reply, said), (line[:80], said)
        assert await peer.silent(), line[:80]


async def test_a_batch_has_a_reply_for_each_message(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    await peer.publish("m-1")
    texts = [message("m-0"), message("m-1", nonce="other"), "{}", message("m-3"), message("m-0")]
    peer.say(f"publish_batch x k [{','.join(texts)}]", "fetch q")
    assert await peer.hear() == "ACK m-0"
    assert re.fullmatch("Error: .*content for message m-1", await peer.hear())
    assert (await peer.hear()).endswith("'message_id' is missing for message number 3 of the batch")
    assert await peer.hear() == "ACK m-3"
    assert await peer.hear() == "ACK m-0"
    assert await peer.message() == "m-1"
    assert v1_rig.broker.queue("q") == (2, 1)


async def test_a_large_batch_gets_an_ack_for_each_message(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    peer.say(f"publish_batch x k [{','.join(message(f'm-{n}') for n in range(2500))}]", "hello")
    assert [await peer.hear() for _ in range(2500)] == [f"ACK m-{n}" for n in range(2500)]
    assert await peer.hear() == "Unknown command"


async def test_replies_come_in_the_order_of_their_commands(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    peer.say("declare_queue q", "declare_exchange x", "bind q x k")
    for number in range(300):
        peer.say(f"publish x k {message(f'm-{number}')}", "hello", f"get_key {number}")
    peer.say("consume q", "nonsense")
    setting_up = ["Queue declared", "Exchange declared", "Queue bound"]
    assert [await peer.hear() for _ in range(3)] == setting_up
    for number in range(300):
        assert await peer.hear() == f"ACK m-{number}"
        assert await peer.hear() == "Unknown command"
        assert await peer.hear() == "Public key not found"
    assert await peer.hear() == "Subscribed to queue"
    heard = [await peer.hear() for _ in range(301)]
    heard.remove("Unknown command")
    assert [line.split(" ", 2)[1] for line in heard] == [f"m-{n}" for n in range(300)]


async def test_thousands_of_pipelined_commands_are_all_answered(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    peer.say("declare_queue q", *["nonsense"] * 5000, "declare_queue p")
    assert await peer.hear() == "Queue declared"
    assert [await peer.hear() for _ in range(5000)] == ["Unknown command"] * 5000
    assert await peer.hear() == "Queue declared"


# --- what 1.x gets wrong ------------------------------------------------------------------------


async def test_lines_may_be_split_and_joined(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    large = message("m-large", padding="x" * 300_000)
    for piece in (large[:7], large[7:100_000], large[100_000:]):
        peer.lines._writer.write((f"publish x k {piece}" if piece == large[:7] else piece).encode())
        await asyncio.sleep(0.01)
    peer.lines._writer.write(b"\r\nfetch q\nack m-large\nfetch q\n")
    assert await peer.hear() == "ACK m-large"
    assert await peer.hear() == f"Message: m-large {large}"
    assert await peer.hear() == "ACK_CONFIRMED m-large"
    assert await peer.hear() == "No messages"


async def test_a_restart_loses_nothing_that_was_acknowledged(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    for number in range(3):
        assert await peer.publish(f"m-{number}") == f"ACK m-{number}"
    await v1_rig.broker.restart()
    peer = await v1_rig.peer("bob")
    assert await peer.ask("consume q") == "Subscribed to queue"
    assert [await peer.message() for _ in range(3)] == ["m-0", "m-1", "m-2"]


async def test_a_fetched_message_stays_until_its_ack(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    await peer.publish("m-1")
    assert (await peer.ask("fetch q")).startswith("Message: m-1 {")
    assert await peer.ask("fetch q") == "No messages"
    await peer.lines.close()
    await v1_rig.broker.until(lambda broker: broker.queue("q") == (1, 0))
    peer = await v1_rig.peer()
    assert (await peer.ask("fetch q")).startswith("Message: m-1 {")
    assert await peer.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert v1_rig.broker.queue("q") == (0, 0)


async def test_a_new_consumer_gets_the_backlog_first(v1_rig: V1Rig) -> None:
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    for number in range(3):
        await sender.publish(f"m-{number}")
    assert await receiver.ask("consume q") == "Subscribed to queue"
    await sender.publish("m-3")
    assert [await receiver.message() for _ in range(4)] == ["m-0", "m-1", "m-2", "m-3"]


async def test_consume_declares_the_queue(v1_rig: V1Rig) -> None:
    receiver = await v1_rig.peer("bob")
    assert await receiver.ask("consume new") == "Subscribed to queue"
    assert await receiver.ask("consume new") == "Subscribed to queue"
    assert await receiver.ask("consume ") == "Missing queue name"
    assert v1_rig.broker.queue("new") == (0, 0)


async def test_a_queue_of_the_clients_own_name_is_its_inbox(v1_rig: V1Rig) -> None:
    receiver = await v1_rig.peer("bob")
    assert await receiver.ask("consume bob") == "Subscribed to queue"
    info = v1_rig.broker.engine.queue("bob")
    assert info is not None
    assert info.spec.inbox


async def test_competing_consumers_get_equal_shares(v1_rig: V1Rig) -> None:
    sender = await v1_rig.peer()
    await sender.set_up()
    receivers = [await v1_rig.peer("bob"), await v1_rig.peer("carol")]
    for receiver in receivers:
        await receiver.ask("consume q")
    for number in range(10):
        await sender.publish(f"m-{number}")
    got = [[await receiver.message() for _ in range(5)] for receiver in receivers]
    assert sorted(got[0] + got[1]) == [f"m-{n}" for n in range(10)]


async def test_an_ack_settles_only_what_its_client_holds(v1_rig: V1Rig) -> None:
    sender, bob, carol = [await v1_rig.peer(name) for name in ("alice", "bob", "carol")]
    await sender.set_up("q")
    await sender.set_up("p")
    await bob.ask("consume q")
    await carol.ask("consume p")
    await sender.publish("m-1")
    assert await bob.message() == await carol.message() == "m-1"
    assert await sender.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert await bob.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert v1_rig.broker.queue("q") == (0, 0)
    assert v1_rig.broker.queue("p") == (0, 1)


async def test_a_retry_after_a_lost_ack_is_acknowledged_again(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    assert await peer.publish("m-1") == "ACK m-1"
    await peer.lines.close()
    peer = await v1_rig.peer()
    assert await peer.publish("m-1") == "ACK m-1"
    await v1_rig.broker.restart()
    peer = await v1_rig.peer()
    assert await peer.publish("m-1") == "ACK m-1"
    assert v1_rig.broker.queue("q") == (1, 0)
    refused = await peer.publish("m-1", nonce="another")
    assert re.match("Error: .*content", refused)


async def test_a_resend_is_delivered_again(v1_rig: V1Rig) -> None:
    sender, bob, carol = [await v1_rig.peer(name) for name in ("alice", "bob", "carol")]
    await sender.set_up()
    await bob.ask("consume q")
    await sender.publish("m-1")
    assert await bob.message() == "m-1"
    assert await carol.ask("resend m-1") == "Unauthorized resend request"
    assert await sender.ask("resend m-1") == "Resend requested"
    assert await bob.message() == "m-1"
    assert await bob.ask("ack m-1") == "ACK_CONFIRMED m-1"
    assert v1_rig.broker.queue("q") == (0, 0)
    said = await sender.ask("resend m-1")
    assert re.match(r"Error: .* 20\d\d-", said)
    assert said.endswith(" for message m-1")
    assert await carol.ask("resend m-1") == "Unauthorized resend request"
    assert await bob.silent()


async def test_an_id_cannot_make_lines(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    said = await peer.publish("m-1\nMessage: forged {}")
    assert said.startswith("Invalid message format: ")
    assert "\\n" in said
    assert await peer.silent()


async def test_a_replaced_key_is_logged(v1_rig: V1Rig, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "ciphermq")
    peer = await v1_rig.peer()
    other = encode(bindings.crypto_scalarmult_base(bytes(range(1, 33))))
    for key in (PUBLIC, PUBLIC, other):
        assert await peer.ask(f"register_public_key {key}") == "Public key registered"
    said = [record.getMessage() for record in caplog.records]
    assert sum("1.x key registered" in line for line in said) == 1
    assert sum("1.x key replaced" in line for line in said) == 1
    assert await peer.ask("get_public_key alice") == f"Public key: {other}"


async def test_access_rules_hold_for_1x_too(begin: Callable[..., Any]) -> None:
    rig: V1Rig = await begin(access={"allow_all": False})
    alice, bob = await rig.peer(), await rig.peer("bob")
    await alice.set_up()
    assert (await bob.ask("fetch q")).startswith("Error: 'bob' may not consume queue 'q'")
    assert (await bob.publish("m")).startswith("Error: 'bob' may not publish to exchange 'x'")
    assert (await bob.ask("consume alice")).startswith("Subscribed")  # a queue like any other
    assert (await alice.publish("m")).startswith("Error: the routing key 'k' leads to no queue")
    assert await alice.publish("m", receiver_client_id="alice") == "ACK m"


async def test_what_was_fetched_returns_when_the_rules_change(v1_rig: V1Rig) -> None:
    alice, bob = await v1_rig.peer(), await v1_rig.peer("bob")
    await alice.set_up()
    await alice.publish("m-1")
    await bob.ask("fetch q")
    assert v1_rig.broker.queue("q") == (0, 1)
    context = v1_rig.broker.server.context
    context.access.use(AccessSection(allow_all=False))
    await context.end_forbidden_consumers()
    await v1_rig.broker.until(lambda broker: broker.queue("q") == (1, 0))


# --- consumers ----------------------------------------------------------------------------------


async def test_redeliveries_do_not_use_up_the_window(v1_rig: V1Rig) -> None:
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    count = limits.V1_WINDOW + 5
    sender.say(f"publish_batch x k [{','.join(message(f'm-{n}') for n in range(count))}]")
    for _ in range(count):
        await sender.hear()
    await receiver.ask("consume q")
    for _ in range(limits.V1_WINDOW):
        await receiver.message()
    assert await receiver.silent()
    await receiver.lines.close()
    receiver = await v1_rig.peer("bob")
    await receiver.ask("consume q")
    assert [await receiver.message() for _ in range(count)] == [f"m-{n}" for n in range(count)]
    await sender.publish("more")
    assert await receiver.message() == "more"


async def test_an_ack_opens_the_window(v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "V1_WINDOW", 2)
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    await receiver.ask("consume q")
    for number in range(3):
        await sender.publish(f"m-{number}")
    assert [await receiver.message(), await receiver.message()] == ["m-0", "m-1"]
    assert await receiver.silent()
    receiver.say("ack m-1")
    assert {await receiver.hear(), await receiver.hear()} == {
        "ACK_CONFIRMED m-1",
        f"Message: m-2 {message('m-2')}",
    }


async def test_what_a_connection_holds_is_bounded(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Redeliveries cost no credit: a client that never acks would in time hold a whole queue."""
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    for number in range(6):
        await sender.publish(f"m-{number}")
    await receiver.ask("consume q")
    assert [await receiver.message() for _ in range(6)] == [f"m-{n}" for n in range(6)]
    await receiver.lines.close()
    await v1_rig.broker.until(lambda broker: broker.queue("q") == (6, 0))
    monkeypatch.setattr(limits, "MAX_UNACKED_BATCHES", 4)
    receiver = await v1_rig.peer("bob")
    await receiver.ask("consume q")
    assert [await receiver.message() for _ in range(4)] == [f"m-{n}" for n in range(4)]
    assert await receiver.silent()
    assert v1_rig.broker.queue("q") == (2, 4)
    assert re.match("Error: .* 4 ", await receiver.ask("fetch q"))
    receiver.say("ack m-1", "ack m-0")
    heard = {await receiver.hear() for _ in range(4)}
    assert {line.split("{")[0] for line in heard} == {
        "ACK_CONFIRMED m-1",
        "ACK_CONFIRMED m-0",
        "Message: m-4 ",
        "Message: m-5 ",
    }


async def test_repeated_resends_count_as_one_unacked_message(v1_rig: V1Rig) -> None:
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    await receiver.ask("consume q")
    await sender.publish("m")
    for _ in range(20):
        assert await receiver.message() == "m"
        assert await sender.ask("resend m") == "Resend requested"
    assert await receiver.message() == "m"
    (session,) = [each for each in v1_rig.broker.server.context.sessions if each.client == "bob"]
    assert session.consuming.held == 1
    assert await receiver.ask("ack m") == "ACK_CONFIRMED m"
    assert session.consuming.held == 0
    assert v1_rig.broker.queue("q") == (0, 0)


async def test_an_id_that_two_senders_chose_is_settled_by_who_holds_it(
    v1_rig: V1Rig,
) -> None:
    alice, carol, bob = [await v1_rig.peer(name) for name in ("alice", "carol", "bob")]
    await alice.set_up("q")
    await carol.ask("declare_queue p")
    await carol.ask("bind p x other")
    await bob.ask("consume q")
    assert await alice.publish("m") == "ACK m"
    assert await carol.ask(f"publish x other {message('m', nonce='other')}") == "ACK m"
    assert await bob.message() == "m"
    assert await carol.ask("fetch p") == f"Message: m {message('m', nonce='other')}"
    assert await bob.ask("ack m") == "ACK_CONFIRMED m"
    assert v1_rig.broker.queue("q") == (0, 0)
    assert v1_rig.broker.queue("p") == (0, 1)
    assert await bob.ask("ack m") == "ACK_CONFIRMED m"  # 1.x acks again until it hears this
    assert v1_rig.broker.queue("p") == (0, 1)
    assert await carol.ask("ack m") == "ACK_CONFIRMED m"
    assert v1_rig.broker.queue("p") == (0, 0)


@pytest.mark.parametrize("command", ["consume q", "fetch q"])
async def test_an_ack_settles_only_the_oldest_message_with_its_id(
    v1_rig: V1Rig, command: str
) -> None:
    senders = [await v1_rig.peer(name) for name in ("alice", "carol", "admin")]
    await senders[0].set_up()
    for number, sender in enumerate(senders):
        assert await sender.publish("m", nonce=str(number)) == "ACK m"
    for acked in range(3):
        bob = await v1_rig.peer("bob")
        expected = [f"Message: m {message('m', nonce=str(number))}" for number in range(acked, 3)]
        if command == "consume q":
            await bob.ask(command)
            assert [await bob.hear() for _ in expected] == expected
        else:
            assert [await bob.ask(command) for _ in expected] == expected
        assert await bob.ask("ack m") == "ACK_CONFIRMED m"
        await bob.lines.close()
        await v1_rig.broker.until(lambda broker, left=2 - acked: broker.queue("q") == (left, 0))


async def test_one_ack_settles_the_copies_of_a_message_from_two_queues(v1_rig: V1Rig) -> None:
    """A client of 1.x acks no id twice, so the second copy would fill its window for good."""
    alice, bob = await v1_rig.peer(), await v1_rig.peer("bob")
    for queue in "pq":
        await alice.set_up(queue)
        await bob.ask(f"consume {queue}")
    await alice.publish("m")
    assert await bob.message() == await bob.message() == "m"
    assert await bob.ask("ack m") == "ACK_CONFIRMED m"
    assert v1_rig.broker.queue("p") == v1_rig.broker.queue("q") == (0, 0)


async def test_a_deleted_queue_ends_the_connection(v1_rig: V1Rig) -> None:
    receiver = await v1_rig.peer("bob")
    await receiver.ask("consume q")
    await v1_rig.broker.engine.delete_queue("q")
    with pytest.raises(ConnectionError):
        await receiver.hear()


# --- beside cmq/2 -------------------------------------------------------------------------------


async def test_both_protocols_share_the_queues(v1_rig: V1Rig) -> None:
    sender, receiver = await v1_rig.peer(), await v1_rig.peer("bob")
    await sender.set_up()
    client = await v1_rig.rig.client("carol")
    sealed = batch("carol", exchange="x", to="k")
    assert await client.send(sealed) == ""
    await receiver.ask("consume q")
    assert await receiver.silent()
    status = await client.ask(Status)
    assert status["engine"]["messages_nobody_takes"] == 1
    await sender.publish("m-1")
    assert await receiver.message() == "m-1"
    (row,) = await client.ask(List, what="queues", prefix="q")
    assert (row["messages_ready"], row["messages_unacked"], row["messages_onex"]) == (1, 1, 1)
    assert {row["software"] for row in await client.ask(List, what="connections")} >= {
        "CipherMQ 1.x"
    }
    rows = await client.ask(Peek, queue="q")
    assert [row["sender"] for row in rows] == ["carol", "alice"]
    await receiver.lines.close()
    await client.ask(Consume, queue="q", credit=10)
    await client.until(lambda: len(client.deliveries) == 2)
    assert [bytes(each.sealed) for each in client.deliveries] == [sealed, message("m-1").encode()]


async def test_a_cmq2_client_publishes_to_a_1x_receiver(v1_rig: V1Rig) -> None:
    client, receiver = await v1_rig.rig.client("carol"), await v1_rig.peer("bob")
    await receiver.set_up()
    await receiver.ask("consume q")
    await receiver.ask("consume bob")
    routed = message("m-1", exchange="x", routing_key="k").encode()
    assert await client.send(routed) == ""
    assert await receiver.hear() == f"Message: m-1 {routed.decode()}"
    assert await client.send(message("m-2").encode()) == ""
    assert await receiver.message() == "m-2"
    assert await client.send(routed) == ""
    assert await client.send(b"{}") == "bad-request"
    row = await v1_catalog(v1_rig.broker.catalog).trace_message("m-1")
    assert row is not None
    assert (row["client"], row["exchange"], row["routing_key"]) == ("carol", "x", "k")


async def test_a_messages_metadata_is_recorded_in_the_catalog(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    await peer.publish("m-1")
    await peer.publish("m-1")
    await peer.ask("fetch q")
    await peer.ask("ack m-1")
    row = await v1_catalog(v1_rig.broker.catalog).trace_message("m-1")
    assert row is not None
    assert all(row.values())
    assert (row["client"], row["exchange"], row["routing_key"]) == ("alice", "x", "k")


async def test_1x_clients_are_refused_unless_one_x_is_enabled(rig: Rig) -> None:
    peer = V1Rig(rig)
    with pytest.raises((OSError, ConnectionError)):
        await (await peer.peer()).hear()
    with pytest.raises(OSError):
        await (await peer.peer("alice", TLS_1_2)).hear()
    client = await rig.client()
    assert await client.send(message("m").encode()) == "bad-request"


async def test_cmq2_is_refused_below_tls_1_3(
    v1_rig: V1Rig, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ciphermq")
    place = v1_rig.place("alice", TLS_1_2)
    context = place.context()
    context.set_alpn_protocols(["cmq/2"])
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", place.port, ssl=context, server_hostname="localhost"
    )
    await reader.read()
    writer.close()
    await v1_rig.broker.until(
        lambda _: any("needs TLSv1.3" in each.getMessage() for each in caplog.records)
    )


# --- the connection -----------------------------------------------------------------------------


async def test_a_line_that_is_not_ended_ends_the_connection(begin: Callable[..., Any]) -> None:
    rig: V1Rig = await begin(LinkOptions(linger=0.3, frame_timeout=0.2, heartbeat=0.05))
    silent, slow = await rig.peer(), await rig.peer()
    slow.lines._writer.write(b"declare_queue q")
    with pytest.raises(ConnectionError):
        await slow.hear()
    assert await silent.silent()


async def test_an_incomplete_line_is_freed_when_its_connection_ends(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    peer.lines._writer.write(b"publish x k " + bytes(100_000))
    await until_async(lambda: v1_rig.broker.server.context.sessions)
    (session,) = v1_rig.broker.server.context.sessions
    machine = session.connection._machine
    await until_async(lambda: machine._partial)
    peer.lines._writer.close()
    await session.connection._tls.wait_closed()
    assert not machine._partial


async def test_a_connection_ends_before_its_keys_wear_out(begin: Callable[..., Any]) -> None:
    rig: V1Rig = await begin(LinkOptions(linger=0.3, tls_records=50))
    peer = await rig.peer()
    with pytest.raises(OSError):
        for _ in range(60):
            await peer.ask("hello")
    assert await (await rig.peer()).silent()


async def test_resends_of_a_large_message_under_backpressure_are_all_answered(
    begin: Callable[..., Any],
) -> None:
    rig: V1Rig = await begin(LinkOptions(linger=0.3, write_high_water=10_000, max_unsent=10_000))
    peer = await rig.peer()
    await peer.set_up()
    await peer.publish("m", padding="x" * 500_000)
    await peer.ask("consume q")
    assert await peer.message() == "m"
    for _ in range(20):
        peer.say("resend m")
    requested = 0
    while requested < 20:
        requested += await peer.hear() == "Resend requested"
    peer.say("ack m")
    while await peer.hear() != "ACK_CONFIRMED m":
        pass


async def test_the_servers_stop_answers_what_is_owed(v1_rig: V1Rig) -> None:
    peer = await v1_rig.peer()
    await peer.set_up()
    stopping = asyncio.create_task(v1_rig.broker.stop())
    await asyncio.sleep(0)
    peer.say(f"publish x k {message('m')}")
    try:
        said = await peer.hear()
    except ConnectionError:
        said = ""
    assert said in {"", "ACK m", "Error: the broker is stopping"}
    await stopping
    with pytest.raises(OSError):
        await peer.ask("hello")


async def test_a_1x_declaration_ignores_a_queues_properties(v1_rig: V1Rig) -> None:
    client = await v1_rig.rig.client("carol")
    await client.ask(Declare, queue={"name": "q", "ttl_ms": 60_000})
    peer = await v1_rig.peer()
    assert await peer.ask("declare_queue q") == "Queue declared"

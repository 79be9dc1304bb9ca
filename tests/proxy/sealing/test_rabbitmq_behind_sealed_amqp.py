"""RabbitMQ tries what docs/extensions/sealed-amqp.md and the threat model say that it can't.

Each test is named after its sentence. The test plays RabbitMQ and the application, around the real
sealing layer."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from pamqp.commands import Connection

from ciphermq import errors
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.model import Listener, PublishRule, SealingSettings
from ciphermq.proxy.sealing import frames
from ciphermq.proxy.sealing.service import SealingService
from support.rabbit import amqp as peers
from support.rabbit.proxy import Proxy
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    BILLING,
    ORDERS,
    OWN_CHANNEL,
    Session,
    acknowledge,
    body_of,
    deliver,
    frame,
    properties_of,
    publish,
    reason,
    refusal,
    returned,
    sealed,
    text,
)

PAGE = Path(__file__).resolve().parents[3] / "docs/extensions/sealed-amqp.md"
LOGS = PublishRule(name="logs", vhost="/", exchange="*", routing_key="#.log")
FORGED = deliver(b"FORGED", property_list.encode({"headers": {"x-ciphermq-sender": "shop"}}))


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Company:
    return Company(tmp_path_factory.mktemp("company"))


def consumer(company: Company, queue: str = "billing", **rule: object) -> Session:
    session = Session(company, "billing", consume=[replace(BILLING, **rule)])
    session.consume(queue)
    return session


def properties_in(data: bytes) -> dict:
    return property_list.decode(properties_of(data))


def test_every_sentence_of_the_page_has_its_test() -> None:
    table = PAGE.read_text().partition("| it can | it can't |\n| --- | --- |\n")[2]
    rows = table.partition("\n\n")[0].splitlines()
    assert len(rows) >= 10
    for row in rows:
        sentence = re.split(r"[,(]", row.split("|")[2])[0]
        assert f"test_it_cant_{'_'.join(re.findall('[a-z]+', sentence.lower()))}" in globals()


# --- reading --------------------------------------------------------------------------------------


def test_it_cant_read_a_body(company: Company) -> None:
    shop = Session(company, "shop")
    for size in (1, 3000):
        sent = shop.client(publish(body=b"SECRET" * size) * 4)
        assert sent.count(frames.PUBLISH) >= 4
        assert b"SECRET" not in sent
    # RabbitMQ closes the channel within a message, in the hope that the rest passes unsealed.
    message = publish(body=b"SECRET" * 3000)
    sent = shop.client(message[:5000])
    shop.broker(frames.close(1, 404, "gone"))
    assert b"SECRET" not in sent + shop.client(message[5000:]) + shop.client(message)


def test_it_cant_read_any_other_property_or_header(company: Company) -> None:
    texts = ("content_type", "content_encoding", "correlation_id", "reply_to", "message_id", "type")
    readable = {"delivery_mode": 2, "priority": 1, "expiration": "9", "user_id": "guest"}
    given = dict.fromkeys((*texts, "app_id", "cluster_id"), "SECRET") | readable
    given |= {"timestamp": 5, "headers": {"SECRET": "SECRET", "x-delay": 7, "x-deaths": "SECRET"}}
    sent = Session(company, "shop").client(publish(properties=property_list.encode(given)))
    assert b"SECRET" not in sent
    outside = {"content_type": property_list.CONTENT_TYPE, "headers": {"x-delay": 7}}
    assert properties_in(sent) == readable | outside


def test_it_cant_learn_more_from_a_refusal_than_its_error_code(company: Company) -> None:
    sealer = company.sealer()
    bad_table = b"\x20\0\0\0\0\x02\0?"  # the error's text quotes the sealed byte
    for body, error in (
        (company.sealer(rule="SECRET").seal(b"1").body, errors.RuleNotTaken),
        (sealer.seal(b"1", routing_key="SECRET").body, errors.MessageMoved),
        (
            sealer.seal_encoded(sealer.renew(), text("orders") + text("eu"), bad_table, b"1"),
            errors.BodyRefused,
        ),
    ):
        billing = consumer(company, unchanged=True)
        billing.broker(deliver(body))
        sent = billing.to_broker()
        told = {"x-ciphermq-reason": error.code, "x-ciphermq-queue": "billing"}
        assert (body_of(sent), properties_in(sent)) == (body, {"headers": told})
        # When the channel must be closed, only the application gets a reason.
        assert reason(billing.broker(frames.close(OWN_CHANNEL, 403, "no"))).startswith("406 ")
        assert billing.to_broker().endswith(frames.close(1, 200, "OK"))


@pytest.mark.parametrize(
    "address", ["amq.rabbitmq.reply-to.x.log", "amq.rabbitmq.reply-to.a.b.log", "amq.gen-x.log"]
)
@pytest.mark.parametrize("other", [LOGS, replace(LOGS, receivers=("eve",))], ids=["plain", "eve"])
def test_it_cant_read_a_reply(company: Company, address: str, other: PublishRule) -> None:
    """RabbitMQ picks a reply address that matches a rule without receivers, or with an
    accomplice."""
    billing = Session(company, "billing", publish=[other, ORDERS])
    assert not body_of(billing.client(publish("", address, b"SECRET")))
    assert reason(billing.to_client()).startswith("403 ")
    billing.reconnect()
    reply = body_of(billing.client(publish("", address.replace(".log", ".key"), b"SECRET")))
    assert company.opener("shop", senders="billing").open(reply).body == b"SECRET"


@pytest.mark.parametrize("address", ["amq.rabbitmq.reply-to", "amq.rabbitmq.reply-to.a"])
def test_it_cant_read_a_reply_by_an_address_that_misses_the_rule(
    company: Company, address: str
) -> None:
    replies = replace(ORDERS, routing_key="amq.rabbitmq.reply-to.*.*")
    billing = Session(company, "billing", publish=[replies, replace(LOGS, routing_key="#")])
    assert b"SECRET" not in billing.client(publish("", address, b"SECRET"))


def test_it_cant_read_by_logging_in_at_the_proxy(company: Company) -> None:
    """It can make any login for itself, and the proxy opens messages for its clients."""
    identity = str(company.deployment.identity("billing"))
    service = SealingService(
        SealingSettings(identity=identity, keys=str(company.keys), consume=(BILLING,))
    )

    def connect(address: str, certificate: str | None = None, *, header: bool = False) -> None:
        client = SimpleNamespace(sock=SimpleNamespace(getpeername=lambda: (address, 1)))
        service.check("/", client, Listener(port=1, proxy_header=header), certificate)

    connect("127.0.0.1")
    for attempt in (
        lambda: connect("192.0.2.1"),
        lambda: connect("::ffff:192.0.2.1", "rabbitmq"),
        lambda: connect("127.0.0.1", header=True),
    ):
        with pytest.raises(errors.SessionRefused) as refused:
            attempt()
        assert refused.value.reply == 403


# --- changing -------------------------------------------------------------------------------------


def test_it_cant_change_a_message(company: Company) -> None:
    sealer = company.sealer()
    body, other = (sealer.seal(n, exchange="orders", routing_key="eu").body for n in "12")
    billing = consumer(company)
    assert body_of(billing.broker(deliver(body) * 3)) == b"111"
    places = [*range(0, len(body), 41), *range(len(body) - 50, len(body))]
    changed = [body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :] for at in places]
    for wrong in (*changed, body[:-1], body + b"\0", body[:-16] + other[-16:]):
        assert billing.broker(deliver(wrong)) == b""


def test_it_cant_replace_a_sealed_property_or_header(company: Company) -> None:
    def properties(word: str, number: int) -> dict:
        names = ("a", "x-delay", "x-stream-filter-value", "x-routed-by", "timestamp_in_ms")
        return {
            **dict.fromkeys(("content_type", "correlation_id", "reply_to", "type"), word),
            **dict.fromkeys(("priority", "timestamp"), number),
            "expiration": str(number),
            "headers": dict.fromkeys(names, word),
        }

    given, forged = properties("given", 1), properties("forged", 2)
    forged |= {"app_id": "forged", "user_id": "forged"}
    forged["headers"] |= {"added": "forged", "x-ciphermq-sender": "forged"}
    body = company.sealer().seal(b"1", given, exchange="orders", routing_key="eu").body
    delivered = consumer(company).broker(deliver(body, property_list.encode(forged)))
    assert b"forged" not in delivered
    got = properties_in(delivered)
    del got["headers"]["x-ciphermq-id"], got["headers"]["x-ciphermq-sender"]
    assert got == property_list.decode(property_list.encode(given))


def test_it_cant_change_the_exchange_or_routing_key_that_a_consumer_sees(company: Company) -> None:
    got = consumer(company).broker(deliver(sealed(company), route=("refunds", "us")))
    assert text("orders") + text("eu") + b"\xce" in got
    assert properties_in(got)["headers"]["x-ciphermq-reported-exchange"] == "refunds"


def test_it_cant_give_a_duplicate_another_id(company: Company) -> None:
    body, billing = sealed(company), consumer(company, senders=("shop", "eve"))
    outer = property_list.encode({"message_id": "2", "headers": {"x-ciphermq-id": "2"}})
    deliveries = [deliver(body)] * 3 + [deliver(body, outer, tag=9, route=("dead", "letters"))]
    found = {properties_in(billing.broker(one))["headers"]["x-ciphermq-id"] for one in deliveries}
    assert len(found) == 1
    # Nor can it suppress a message as a duplicate, by one with its id from another sender.
    claimed = {"headers": {"x-ciphermq-id": min(found)}}
    other = company.sealer("eve").seal(b"1", claimed).body
    assert properties_in(billing.broker(deliver(other)))["headers"]["x-ciphermq-id"] not in found


# --- moving ---------------------------------------------------------------------------------------


def test_it_cant_move_it_to_a_queue_of_another_rule_or_virtual_host(company: Company) -> None:
    for body in (sealed(company, rule="refunds"), sealed(company, vhost="staging")):
        billing = consumer(company, other_vhosts=("paris",))
        assert billing.broker(deliver(body)) == b""
        assert refusal(billing) == errors.RuleNotTaken.code
    assert body_of(billing.broker(deliver(sealed(company, vhost="paris")))) == b"1 chair"


def test_it_cant_move_a_message_that_was_sent_directly_to_one_queue_into_another(
    company: Company,
) -> None:
    """It reports the sealed route, so that only the queue differs."""
    sealer, route = company.sealer(), ("", "billing.charges")
    moved = deliver(sealer.seal(b"1", routing_key=route[1]).body, route=route)
    assert body_of(consumer(company, route[1]).broker(moved)) == b"1"

    refunds = consumer(company, "billing.refunds")
    copy = sealer.seal(b"2", {"headers": {"BCC": ["billing.refunds"]}}, routing_key=route[1]).body
    assert body_of(refunds.broker(deliver(copy, route=route) * 3 + moved)) == b"222"
    assert refusal(refunds) == errors.MessageMoved.code

    dead_letters = consumer(company, "billing.refunds", unchanged=False)
    assert body_of(dead_letters.broker(moved * 4)) == b"1111"


def test_it_cant_return_a_message_that_was_not_published(company: Company) -> None:
    shop = Session(company, "shop")
    own = body_of(shop.client(publish()))
    for key, body in (("eu", b"9 chairs"), ("eu", sealed(company)), ("us", own), ("eu", own[:-1])):
        shop.reconnect()
        assert reason(shop.broker(returned("orders", key, body))).startswith("541 ")
    shop.reconnect()
    assert body_of(shop.broker(returned("orders", "eu", own))) == b"1 chair"


# --- adding ---------------------------------------------------------------------------------------


def test_it_cant_add_a_message_where_the_rule_is_not_optional(company: Company) -> None:
    get_ok = frames.method(1, frames.GET_OK, bytes(9) + text("") + text("billing") + bytes(4))
    content = FORGED[8 + int.from_bytes(FORGED[3:7]) :]
    long = frames.header(99, property_list.encode({"headers": {"a": "z" * 200_000}}), 1)
    for reads in (
        [FORGED],
        [deliver(amqp_format.MAGIC + b"FORGED")],
        [deliver(company.sealer("eve").seal(b"FORGED").body)],
        [deliver(b"FORGED", consumer="another")],
        [get_ok + content],
        [content],
        [long[:-100], long[-100:] + FORGED],
        [frame(1, 1, acknowledge(1)[7:] + FORGED[:-1])],
    ):
        billing = consumer(company)
        assert b"FORGED" not in b"".join(billing.broker(read) for read in reads)


@pytest.mark.extended
async def test_it_cant_add_a_message_by_what_is_no_frame(company: Company) -> None:
    """Through a real proxy, which ends the session."""
    open_ok = frame(1, 0, methods.OPEN_OK[7:] + FORGED[:-1])

    async def rabbitmq(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await reader.readexactly(8)
            writer.write(methods.start("PLAIN") + methods.TUNE)
            while not isinstance(await peers.read_method(reader), Connection.Open):
                pass
            writer.write(open_ok)
            await peers.read_frame(reader)
            writer.write(methods.HEARTBEAT_FRAME + b"\x02\0\x63\xff\xff\xff\xff" + FORGED)
            await reader.read()
            left.set()
        except asyncio.IncompleteReadError, ConnectionError:
            pass  # the proxy also connects by itself, to learn the broker's Start
        finally:
            writer.close()

    left = asyncio.Event()
    async with await asyncio.start_server(rabbitmq, "127.0.0.1", 0) as server:
        with Proxy() as proxy:
            proxy("BACKEND", "ADD", "r", "dc", "127.0.0.1", str(server.sockets[0].getsockname()[1]))
            proxy("MAP", "BACKEND", "/", "r")
            identity = str(company.deployment.identity("billing"))
            proxy("SEAL", "IDENTITY", identity, str(company.keys))
            proxy("SEAL", "CONSUME", "/", "*", "orders", "shop", "REQUIRED", "SIGNED")
            reader, writer = await asyncio.open_connection("127.0.0.1", proxy.listen())
            writer.write(methods.PROTOCOL_HEADER)
            for step in (Connection.StartOk({}, "PLAIN", "\0a\0b"), Connection.TuneOk(9, 4096, 0)):
                await peers.read_frame(reader)
                peers.write(writer, step)
            peers.write(writer, Connection.Open("/"))
            assert await peers.read_frame(reader) == methods.OPEN_OK
            writer.write(frames.method(1, frames.CHANNEL_OPEN, b"\0"))
            assert await peers.read_frame(reader) == methods.HEARTBEAT_FRAME
            assert (await peers.read_method(reader)).reply_code == 541
            writer.write(methods.CLOSE_OK)
            assert await reader.read() == b""
            writer.close()
            await left.wait()


def test_it_cant_choose_a_consume_rule_by_the_name_that_it_gives_a_queue(company: Company) -> None:
    rules = [replace(BILLING, queue="*log", required=False), replace(BILLING, queue="*")]
    billing = Session(company, "billing", consume=rules)
    billing.client(frames.method(1, frames.QUEUE_DECLARE, b"\0\0" + text("") + bytes(5)))
    assert billing.broker(frames.method(1, frames.QUEUE_DECLARE_OK, text("amq.gen-log") + bytes(8)))
    billing.consume("amq.gen-log")
    assert billing.broker(FORGED) == b""
    assert frames.REJECT in billing.to_broker()


@pytest.mark.parametrize("queue", ["billing", "free"])
def test_it_cant_name_a_sender_for_it(company: Company, queue: str) -> None:
    """A plain message, where the rule is OPTIONAL or there is none."""
    names = ("x-ciphermq-sender", "X-CipherMQ-Sender", "x-ciphermq-id", "kept")
    outer = property_list.encode({"headers": dict.fromkeys(names, "shop")})
    got = consumer(company, queue, required=False).broker(deliver(b"plain", outer))
    assert properties_in(got) == {"headers": {"kept": "shop"}}


def test_it_cant_forge_a_signed_message_with_the_help_of_a_receiver(company: Company) -> None:
    """Whoever can open a rule's messages has their data key."""
    sealer = company.sealer(to=["billing", "eve"], signed=True)
    real = sealer.seal(b"1 chair").body
    known = company.opener("eve").learn(real)
    _, signature = amqp_format.split_signature(real)
    plain = known.created_ms.to_bytes(8) + b"\0\0" + b"\0\0\0\2\0\0" + b"FORGED"

    def forge(flags: int) -> bytes:
        head = real[:5] + bytes([flags]) + real[6 : known.head_size]
        return head + bytes(12) + known.key.cipher.encrypt(bytes(12), plain, head[:6])

    assert body_of(consumer(company).broker(deliver(forge(0)))) == b"FORGED"
    for body in (forge(0), amqp_format.with_signature(forge(amqp_format.SIGNED), signature)):
        billing = consumer(company, signed=True)
        assert billing.broker(deliver(body)) == b""
        assert refusal(billing) == errors.BadSignature.code


# --- stopping -------------------------------------------------------------------------------------


@pytest.mark.parametrize("transacted", [False, True])
def test_it_cant_stop_a_consumer_by_the_content_of_a_message(
    company: Company, transacted: bool
) -> None:
    sealer = company.sealer()
    good = sealer.seal(b"good", exchange="orders", routing_key="eu").body
    head = amqp_format.head_of(good)
    billing = consumer(company)
    if transacted:
        billing.client(frames.method(1, frames.TX_SELECT))
    for tag, (body, properties) in enumerate(
        [
            (b"", b"\0\0"),
            (b"plain", property_list.encode({"headers": {"a": "z" * 200_000}})),
            (b"plain", b"\xff\xff"),
            (amqp_format.MAGIC, b"\0\0"),
            (head + b"x", b"\0\0"),
            (good, b"\x20\0\0\0\0\x02\0?"),
            (company.sealer(to="eve").seal(b"1").body, b"\0\0"),
            (company.sealer("eve").seal(b"1").body, b"\0\0"),
        ],
        1,
    ):
        assert body_of(billing.broker(deliver(good, tag=99) * 3)) == b"good" * 3
        assert billing.broker(deliver(body, properties, tag=tag)) == b""
        assert billing.broker(acknowledge(tag, channel=OWN_CHANNEL)) == b""
        assert acknowledge(tag) in billing.to_broker()

"""What applications and brokers send at odd moments: nothing passes in the clear, nothing forged
reaches the application, and a session never stands still."""

from __future__ import annotations

import pytest

from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.proxy.sealing import frames, refused
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    OWN_CHANNEL,
    Session,
    acknowledge,
    body_of,
    deliver,
    properties_of,
    publish,
    reason,
    returned,
    sealed,
    text,
)

CLOSE = frames.method(1, frames.CHANNEL_CLOSE, b"\x01\x94" + b"\0" * 5)
CLOSE_OK = frames.method(1, frames.CHANNEL_CLOSE_OK)
CONFIRM = frames.method(OWN_CHANNEL, frames.ACK, b"\0" * 7 + b"\1\0")


def consume_ok(tag: str) -> bytes:
    return frames.method(1, frames.CONSUME_OK, text(tag))


@pytest.mark.parametrize("sent", [20, 60, 5000])
def test_a_channel_closed_in_mid_message_leaks_no_plaintext(company: Company, sent: int) -> None:
    shop = Session(company, "shop")
    whole = publish(body=b"SECRET! " * 1500)
    assert shop.client(whole[:sent]) == b""
    assert shop.broker(CLOSE) == CLOSE
    assert b"SECRET" not in shop.client(whole[sent:], CLOSE_OK)


def test_a_broker_cannot_swap_the_tags_of_two_consumers(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing", "first")
    second = b"\0\0" + text("free") + text("second") + b"\0" * 5
    billing.client(frames.method(1, frames.CONSUME, second))
    assert reason(billing.broker(consume_ok("second"))).startswith("541 ")
    billing = Session(company, "billing")
    billing.consume("billing", "first")
    assert billing.broker(consume_ok("first")) == consume_ok("first")


def test_a_cut_message_ends_nothing(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    whole = sealed(company)
    assert body_of(billing.broker(deliver(whole))) == b"1 chair"
    head = amqp_format.head_of(whole)
    stream = deliver(head, tag=2) + deliver(whole, tag=3)
    assert body_of(billing.broker(stream)) == b"1 chair"
    assert b"body-refused" in billing.to_broker()


def test_malformed_sealed_properties_fail_only_their_own_message(company: Company) -> None:
    sealer = company.sealer(to=["billing", "shop"])
    route = amqp_format.route(b"orders", b"eu")
    a_name_only = b"\x20\0\0\0\0\x0c\x0bx-ciphermq-"
    for properties in (b"", b"\0", b"\0\1", a_name_only):
        billing = Session(company, "billing")
        billing.consume("billing")
        body = sealer.seal_encoded(sealer.renew(), route, properties, b"1 chair")
        assert billing.broker(deliver(body)) == b""
        assert b"body-refused" in billing.to_broker()
        assert body_of(billing.broker(deliver(sealed(company), tag=2))) == b"1 chair"


def test_a_return_with_another_routing_key_is_refused(company: Company) -> None:
    shop = Session(company, "shop")
    body = body_of(shop.client(publish(key="order.cancel")))
    assert body_of(shop.broker(returned("orders", "order.cancel", body))) == b"1 chair"
    answer = shop.broker(returned("orders", "order.create", body))
    assert reason(answer).startswith("541 ")


def test_a_return_of_a_truncated_message_is_refused(company: Company) -> None:
    for signed in (False, True):
        shop = Session(company, "shop", signed=signed)
        body = body_of(shop.client(publish()))
        for size in (len(amqp_format.head_of(body)), len(body) - 2):
            answer = shop.broker(returned("orders", "eu", body[:size] + b"\0\0"))
            assert reason(answer).startswith("541 ")
            shop.client(CLOSE_OK)
            shop.broker(CLOSE_OK)


def test_an_acknowledgement_that_waits_holds_up_nothing_else(company: Company) -> None:
    """The application may be in a blocking send, and so not read until this has passed."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.broker(deliver(b"plain", tag=1))
    billing.to_broker()
    all_so_far = acknowledge(2, multiple=True)
    sent = billing.client(all_so_far, publish(), acknowledge(3))
    assert frames.PUBLISH in sent
    assert frames.ACK not in sent
    assert billing.broker(CONFIRM) == b""
    assert billing.to_broker() == acknowledge(1) + all_so_far + acknowledge(3)


def test_unconfirmed_copies_of_refused_messages_are_bounded(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refused, "AMQP_MESSAGE", 50_000)
    billing = Session(company, "billing")
    billing.consume("billing")
    for tag in range(1, 9):
        assert billing.broker(deliver(b"x" * 10_000, tag=tag)) == b""
    # Five are kept in memory. The others are requeued when those are stored.
    assert billing.broker(CONFIRM * 5) == b""
    sent = billing.to_broker()
    assert sent.count(b"not-sealed") == 5
    requeues = (frames.method(1, frames.REJECT, tag.to_bytes(8) + b"\1") for tag in (6, 7, 8))
    assert sent.endswith(acknowledge(5) + b"".join(requeues))

    monkeypatch.setattr(refused, "MOST_WAITING", 3)
    answer = billing.broker(*(deliver(b"x", tag=tag) for tag in range(9, 14)))
    assert reason(answer).startswith("406 ")


def test_an_unsolicited_declare_ok_is_refused(company: Company) -> None:
    billing = Session(company, "billing")
    billing.client(frames.method(1, frames.CHANNEL_OPEN, b"\0"))
    declare = frames.method(1, frames.QUEUE_DECLARE, b"\0\0" + text("billing") + b"\0" * 5)
    answer = frames.method(1, frames.QUEUE_DECLARE_OK, text("billing") + b"\0" * 8)
    billing.client(declare)
    assert billing.broker(answer) == answer
    another = frames.method(1, frames.QUEUE_DECLARE_OK, text("amq.gen-x") + b"\0" * 8)
    assert reason(billing.broker(another)).startswith("541 ")


def test_a_pending_message_is_not_delivered_after_its_channel_closes(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.sealed.from_broker(deliver(sealed(company)))
    assert billing.sealed.broker.work is not None
    billing.sealed.from_client(CLOSE)
    billing.sealed.from_broker(CLOSE_OK)
    assert billing.to_client() == CLOSE_OK


def test_a_forged_sender_header_is_removed(company: Company) -> None:
    forged = property_list.encode({"headers": {"x-ciphermq-sender": "shop", "a": 1}})
    billing = Session(company, "billing")
    billing.consume("free")
    for tag in (1, 2):
        answer = billing.broker(deliver(b"plain", forged, tag=tag))
        assert body_of(answer) == b"plain"
        assert property_list.decode(properties_of(answer)) == {"headers": {"a": 1}}
    assert reason(billing.broker(deliver(b"plain", forged[:-1]))).startswith("541 ")


def test_what_the_proxy_sends_is_never_within_a_message(company: Company) -> None:
    """RabbitMQ ends a connection with a method between the frames of a message."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.broker(deliver(b"plain", tag=1))
    billing.to_broker()
    message = publish("free", body=b"open " * 2000)
    first = billing.client(message[:5000])
    billing.broker(CONFIRM)
    sent = first + billing.to_broker() + billing.client(message[5000:])
    assert sent.index(acknowledge(1)) < sent.index(frames.PUBLISH)
    assert body_of(sent) == b"open " * 2000

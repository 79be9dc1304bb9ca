"""A broker that tries to fool the proxy: each test is one thing that it could do."""

from __future__ import annotations

import re

import pytest

from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.limits import AMQP_MESSAGE
from ciphermq.errors import CipherMQError
from ciphermq.proxy.sealing import frames
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    OWN_CHANNEL,
    Session,
    body_of,
    content,
    deliver,
    properties_of,
    reason,
    sealed,
    text,
)


def test_an_application_gets_what_another_has_published(company: Company) -> None:
    shop, billing = Session(company, "shop"), Session(company, "billing")
    properties = property_list.encode({"type": "order", "headers": {"a": 1}})
    publish = frames.method(1, frames.PUBLISH, b"\0\0" + text("orders") + text("eu") + b"\0")
    out = shop.client(publish, content(properties, b"chairs " * 3000, 4096))
    assert b"chairs" not in out
    assert b"order\0" not in out
    billing.consume("billing")
    received = billing.broker(deliver(body_of(out), properties_of(out)))
    assert body_of(received) == b"chairs " * 3000
    got = property_list.decode(properties_of(received))
    assert got["type"] == "order"
    assert got["headers"]["x-ciphermq-sender"] == "shop"


def test_frames_may_be_cut_anywhere(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    stream = b"".join(deliver(sealed(company, b"%d" % n), tag=n) for n in range(1, 4))
    whole = billing.broker(stream)
    for step in (1, 7, 100, 3000):
        cut = Session(company, "billing")
        cut.consume("billing")
        parts = [cut.broker(stream[at : at + step]) for at in range(0, len(stream), step)]
        assert b"".join(parts) == whole


@pytest.mark.extended
def test_a_truncated_method_is_not_forwarded_and_leaks_no_plaintext(company: Company) -> None:
    names = [each for each in vars(frames).values() if isinstance(each, bytes) and len(each) == 4]
    for name in names:
        for size in range(12):
            cut = frames.method(1, name, b"\xff" * size)
            billing = Session(company, "billing")
            billing.consume("billing")
            billing.client(cut)
            assert billing.sealed.fault is None  # at most the client's channel is closed
            answer = billing.broker(cut)
            if billing.sealed.fault is not None:
                assert cut not in answer
    publish = frames.method(1, frames.PUBLISH, b"\0\0\xff")
    assert b"secret" not in Session(company, "shop").client(publish, content(b"", b"secret", 4096))


def test_half_a_message_is_not_sent(company: Company) -> None:
    """The application ends in the middle of a publish."""
    shop = Session(company, "shop")
    publish = frames.method(1, frames.PUBLISH, b"\0\0" + text("orders") + text("eu") + b"\0")
    whole = publish + content(b"\0\0", b"x" * 9000, 4096)
    assert shop.client(whole[:-1000]) == b""


def test_a_delivery_to_an_unknown_consumer_is_refused(company: Company) -> None:
    """A queue without a rule takes plain messages: the broker may not call its own queue so."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.consume("free", "free")
    assert b"hello" in billing.broker(deliver(b"hello", consumer="free"))
    assert reason(billing.broker(deliver(b"hello", consumer="x"))).startswith("541 ")


def test_a_forgotten_rule_hands_no_ciphertext_to_the_application(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("free")
    assert reason(billing.broker(deliver(sealed(company)))).startswith("406 PRECONDITION_FAILED - ")


def test_an_unsolicited_get_ok_is_refused(company: Company) -> None:
    billing = Session(company, "billing")
    billing.client(frames.method(1, frames.CHANNEL_OPEN, b"\0"))
    got = frames.method(1, frames.GET_OK, b"\0" * 9 + text("") + text("billing") + b"\0" * 4)
    answer = billing.broker(got, content(b"\0\0", b"hello", 4096))
    assert reason(answer).startswith("541 ")


def test_the_broker_cannot_rename_a_declared_queue(company: Company) -> None:
    declare = frames.method(1, frames.QUEUE_DECLARE, b"\0\0" + text("") + b"\0" * 5)
    for asked, named, fine in (
        ("", "amq.gen-1", True),
        ("", "free", False),
        ("billing", "billing", True),
        ("billing", "free", False),
    ):
        billing = Session(company, "billing")
        billing.client(frames.method(1, frames.CHANNEL_OPEN, b"\0"))
        declare = frames.method(1, frames.QUEUE_DECLARE, b"\0\0" + text(asked) + b"\0" * 5)
        billing.client(declare)
        answer = billing.broker(frames.method(1, frames.QUEUE_DECLARE_OK, text(named) + b"\0" * 8))
        assert (answer[7:11] == frames.QUEUE_DECLARE_OK) == fine


def test_the_return_of_an_unpublished_message_is_refused(company: Company) -> None:
    publish = frames.method(1, frames.PUBLISH, b"\0\0" + text("orders") + text("eu") + b"\1")
    message = content(b"\0\0", b"1 chair", 4096)

    def returned(body: bytes) -> bytes:
        shop = Session(company, "shop")
        body = body or body_of(shop.client(publish, message))
        method = frames.method(
            1, frames.RETURN, b"\x01\x38" + text("NO_ROUTE") + text("orders") + text("eu")
        )
        return shop.broker(method, content(b"\0\0", body, 4096))

    assert body_of(returned(b"")) == b"1 chair"
    assert reason(returned(b"9 chairs")).startswith("541 ")
    assert reason(returned(sealed(company))).startswith("541 ")


def test_a_refused_message_is_acknowledged_when_its_copy_is_stored(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    assert billing.broker(deliver(b"plain", tag=5)) == b""
    copy = billing.to_broker()
    assert b"billing.refused" in copy
    assert b"not-sealed" in copy
    assert frames.ACK not in copy
    # The application acknowledges all so far: that must wait for the copy.
    assert body_of(billing.broker(deliver(sealed(company), tag=6))) == b"1 chair"
    everything = frames.method(1, frames.ACK, (6).to_bytes(8, "big") + b"\1")
    assert billing.client(everything) == b""
    # RabbitMQ also confirms what no queue took: then the queue is made, and the copy sent again.
    own_return = frames.method(OWN_CHANNEL, frames.RETURN, b"\x01\x38" + text("") * 3)
    confirm = frames.method(OWN_CHANNEL, frames.ACK, b"\0" * 7 + b"\1\0")
    assert billing.broker(own_return, confirm) == b""
    again = billing.to_broker()
    assert frames.QUEUE_DECLARE in again
    assert b"plain" in again
    assert billing.broker(confirm) == b""
    assert billing.to_broker() == (
        frames.method(1, frames.ACK, (5).to_bytes(8, "big") + b"\0") + everything
    )


def test_a_late_acknowledgement_hits_no_other_message(company: Company) -> None:
    """The application closes the channel, and opens the same number again."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.broker(deliver(b"plain", tag=1))
    billing.to_broker()
    billing.client(frames.method(1, frames.CHANNEL_CLOSE, b"\0" * 7))
    billing.broker(frames.method(1, frames.CHANNEL_CLOSE_OK))
    billing.consume("billing")
    billing.broker(frames.method(OWN_CHANNEL, frames.ACK, b"\0" * 7 + b"\1\0"))
    assert billing.to_broker() == b""


def test_a_fault_of_this_machine_leaves_the_queue_alone(company: Company) -> None:
    """A lost key, say: messages must return, and not be asked for again until it is back."""
    billing = Session(company, "billing")
    billing.consume("billing")
    rule = billing.rules.consume(b"billing")
    learn, broken = rule.opener.learn, [True]

    def fail(body: bytes) -> object:
        if broken:
            raise CipherMQError("the key is lost")
        return learn(body)

    rule.opener.learn = fail
    closed = reason(billing.broker(deliver(sealed(company))))
    assert re.match("406 PRECONDITION_FAILED .*the key is lost", closed)
    billing.client(frames.method(1, frames.CHANNEL_CLOSE_OK))
    billing.broker(frames.method(1, frames.CHANNEL_CLOSE_OK))
    consume = frames.method(1, frames.CONSUME, b"\0\0" + text("billing") + text("t") + b"\0" * 5)
    assert frames.CONSUME not in billing.client(consume)
    assert "the key is lost" in reason(billing.to_client())
    billing.client(frames.method(1, frames.CHANNEL_CLOSE_OK))
    billing.broker(frames.method(1, frames.CHANNEL_CLOSE_OK))
    broken.clear()
    assert frames.CONSUME in billing.client(consume)
    assert body_of(billing.broker(deliver(sealed(company)))) == b"1 chair"


def test_a_broker_chooses_no_consumer_tag(company: Company) -> None:
    billing = Session(company, "billing")
    consume = frames.method(1, frames.CONSUME, b"\0\0" + text("billing") + text("") + b"\0" * 5)
    assert re.search(rb"ciphermq-[\w-]{22}", billing.client(consume))


@pytest.mark.parametrize("size", [AMQP_MESSAGE + 1, 2**63])
def test_an_oversized_delivery_is_refused(company: Company, size: int) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    header = content(b"\0\0", b"", 4096)
    huge = header[:11] + size.to_bytes(8, "big") + header[19:]
    assert reason(billing.broker(deliver(b"")[: -len(header)] + huge)).startswith("541 ")


def test_a_receiver_can_open_no_more_than_its_rule_says(company: Company) -> None:
    """A message for another queue, put into this one."""
    billing = Session(company, "billing")
    billing.consume("billing")
    assert billing.broker(deliver(sealed(company, rule="refunds"))) == b""
    assert b"rule-not-taken" in billing.to_broker()


def test_what_looks_sealed_is_no_proof(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    assert billing.broker(deliver(amqp_format.MAGIC + b"hello")) == b""
    assert b"malformed-batch" in billing.to_broker()

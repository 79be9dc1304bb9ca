"""What the proxy does for itself on a connection, a correct client never notices."""

from __future__ import annotations

import pytest

from ciphermq.amqp import property_list
from ciphermq.proxy.sealing import frames
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    OWN_CHANNEL,
    Session,
    acknowledge,
    body_of,
    deliver,
    frames_of,
    properties_of,
    publish,
    reason,
    sealed,
    text,
)

STORED = acknowledge(1, channel=OWN_CHANNEL)
COMMIT = frames.method(1, frames.TX_COMMIT)
COMMIT_OK = frames.method(1, frames.TX_COMMIT_OK)
ROLLBACK = frames.method(1, frames.TX_ROLLBACK)


def open_channel(number: int) -> bytes:
    return frames.method(number, frames.CHANNEL_OPEN, b"\0")


def close_ok(number: int) -> bytes:
    return frames.method(number, frames.CHANNEL_CLOSE_OK)


# --- transactions ---------------------------------------------------------------------------------


@pytest.fixture
def transacted(company: Company) -> Session:
    """A transacted consumer that has got delivery 2. The copy of delivery 1 is under way."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.client(frames.method(1, frames.TX_SELECT))
    got = billing.broker(deliver(b"plain", tag=1), deliver(sealed(company), tag=2))
    assert body_of(got) == b"1 chair"
    assert b"not-sealed" in billing.to_broker()
    return billing


def test_the_proxy_commits_while_the_clients_transaction_is_empty(transacted: Session) -> None:
    transacted.broker(STORED)
    assert transacted.to_broker() == acknowledge(1) + COMMIT
    assert transacted.client(acknowledge(2), COMMIT) == acknowledge(2) + COMMIT
    assert transacted.broker(COMMIT_OK) == b""
    assert transacted.broker(COMMIT_OK) == COMMIT_OK


@pytest.mark.parametrize("work", [acknowledge(2), publish(), publish("free"), publish() * 3])
def test_the_proxy_never_commits_the_clients_work(transacted: Session, work: bytes) -> None:
    transacted.client(work)
    transacted.broker(STORED)
    assert transacted.to_broker() == acknowledge(1)
    assert transacted.client(ROLLBACK) == ROLLBACK + acknowledge(1) + COMMIT
    assert transacted.broker(COMMIT_OK) == b""
    assert transacted.client(ROLLBACK) == ROLLBACK


def test_a_committed_acknowledgement_is_not_sent_again(transacted: Session) -> None:
    transacted.client(acknowledge(2))
    transacted.broker(STORED)
    assert transacted.client(COMMIT, ROLLBACK) == acknowledge(1) + COMMIT + ROLLBACK


def test_the_proxy_sends_nothing_while_the_broker_commits(transacted: Session) -> None:
    transacted.client(publish(), COMMIT)
    transacted.broker(STORED)
    assert transacted.to_broker() == b""
    assert transacted.broker(COMMIT_OK) == COMMIT_OK
    assert transacted.to_broker() == acknowledge(1) + COMMIT


def test_nothing_overtakes_a_held_acknowledgement_in_a_transaction(transacted: Session) -> None:
    everything = acknowledge(2, multiple=True)
    assert transacted.client(everything, ROLLBACK, publish("free")) == b""
    transacted.broker(STORED)
    expected = acknowledge(1) + COMMIT + everything + ROLLBACK + publish("free")
    assert transacted.to_broker() == expected


# --- the proxy's own channel and tags -------------------------------------------------------------


def test_the_client_can_open_the_channel_that_the_proxy_uses(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.broker(deliver(b"first", tag=1), deliver(b"second", tag=2))
    billing.to_broker()
    assert billing.client(open_channel(OWN_CHANNEL)) == b""
    assert billing.broker(STORED) == b""
    assert billing.to_broker() == acknowledge(1) + frames.close(OWN_CHANNEL, 200, "OK")
    assert billing.broker(close_ok(OWN_CHANNEL)) == b""
    sent = billing.to_broker()
    assert sent.startswith(open_channel(OWN_CHANNEL - 1))
    assert sent.endswith(open_channel(OWN_CHANNEL))
    assert body_of(sent) == b"second"
    open_ok = frames.method(OWN_CHANNEL, frames.CHANNEL_OPEN_OK, bytes(4))
    assert billing.broker(open_ok) == open_ok


def test_a_refused_message_waits_for_a_free_channel(company: Company) -> None:
    billing = Session(company, "billing", channel_max=2)
    billing.consume("billing")
    billing.client(open_channel(2))
    assert billing.broker(deliver(b"plain")) == b""
    close = frames.close(2, 404, "gone")
    assert billing.broker(close) == close
    assert billing.to_broker() == b""
    sent = billing.client(close_ok(2))
    assert sent.startswith(close_ok(2) + open_channel(2))
    assert body_of(sent) == b"plain"


def test_a_held_close_is_answered_when_the_copy_fails(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.broker(deliver(b"plain"))
    billing.client(acknowledge(0, multiple=True), frames.close(1, 200, "bye"))
    answer = billing.broker(frames.close(OWN_CHANNEL, 403, "no right"))
    assert answer.endswith(close_ok(1))
    assert reason(answer.removesuffix(close_ok(1))).startswith("406 ")


def test_a_consumer_tag_of_an_earlier_connection_is_not_made_again(company: Company) -> None:
    billing, tags = Session(company, "billing"), set()
    for _ in range(3):
        billing.reconnect()
        tags.add(billing.client(frames.method(1, frames.CONSUME, b"\0\0" + text("q") + bytes(6))))
    assert len(tags) == 3


# --- sizes ----------------------------------------------------------------------------------------


def longest_frame(data: bytes) -> int:
    return max(len(payload) + 8 for _, payload in frames_of(data))


@pytest.mark.parametrize("exchange", ["orders", "free"])
@pytest.mark.parametrize("size", [2000, 20_000])
def test_published_frames_fit_the_connection(company: Company, exchange: str, size: int) -> None:
    assert (
        longest_frame(Session(company, "shop").client(publish(exchange, body=bytes(size)) * 4))
        <= 4096
    )


def test_the_copy_of_a_refused_message_fits_the_connection(company: Company) -> None:
    billing = Session(company, "billing")
    billing.consume("billing" + "q" * 248)
    properties = {"headers": {"large": "x" * 4000, "small": 1}, "reply_to": "amq.rabbitmq.reply-to"}
    assert billing.broker(deliver(bytes(20_000), property_list.encode(properties))) == b""
    sent = billing.to_broker()
    assert longest_frame(sent) <= 4096
    assert text("billing" + "q" * 240 + ".refused") in sent
    assert body_of(sent) == bytes(20_000)
    assert property_list.decode(properties_of(sent)) == {
        "headers": {
            "small": 1,
            "x-ciphermq-dropped-headers": "1",
            "x-ciphermq-reason": "not-sealed",
            "x-ciphermq-queue": "billing" + "q" * 248,
        }
    }


def test_readable_headers_that_no_frame_takes_are_refused_here(company: Company) -> None:
    shop = Session(company, "shop")
    properties = property_list.encode({"headers": {"CC": ["x" * 4040]}})
    assert frames.PUBLISH not in shop.client(publish(properties=properties))
    assert reason(shop.to_client()).startswith("406 ")


# --- RabbitMQ's stamps, and other virtual hosts ---------------------------------------------------

STAMPS = {"timestamp": 1000, "headers": {"timestamp_in_ms": 1_000_000, "x-routed-by": "rabbit@a"}}


def test_stamps_are_passed_on_and_marked(company: Company) -> None:
    got = company.opener().open(company.sealer().seal(b"1").body, STAMPS).properties
    assert got["timestamp"].timestamp() == 1000
    assert got["headers"].items() >= STAMPS["headers"].items()
    assert got["headers"]["x-ciphermq-unproved"] == "timestamp,timestamp_in_ms,x-routed-by"


def test_a_stamp_never_replaces_a_sealed_value(company: Company) -> None:
    body = company.sealer().seal(b"1", {"timestamp": 7, "headers": {"timestamp_in_ms": 7000}}).body
    got = company.opener().open(body, STAMPS).properties
    assert (got["timestamp"].timestamp(), got["headers"]["timestamp_in_ms"]) == (7, 7000)
    assert got["headers"]["x-ciphermq-unproved"] == "x-routed-by"

"""Only whole, parsed frames pass the sealing layer, however the network cuts them."""

from __future__ import annotations

from itertools import pairwise

import pamqp.frame
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pamqp import commands

from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.errors import AmqpFault
from ciphermq.proxy import limits
from ciphermq.proxy.amqp.methods import HEARTBEAT_FRAME
from ciphermq.proxy.sealing import broker_methods, frames
from ciphermq.proxy.sealing.stream import MOST_HEADER
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    OWN_CHANNEL,
    Session,
    acknowledge,
    body_of,
    deliver,
    frame,
    frames_of,
    publish,
    sealed,
    text,
)

FORGED = deliver(b"FORGED")
DELIVER = FORGED[: 8 + int.from_bytes(FORGED[3:7])]


def long_header(size: int, channel: int = 99) -> bytes:
    return frames.header(channel, property_list.encode({"headers": {"a": "z" * size}}), 1)


FRAMING_ERRORS = {
    "unknown type": frame(7, 1, b""),
    "no frame": b"garbage " * 3,
    "wrong end": acknowledge(1)[:-1] + b"\0",
    "long body": frame(3, 1, bytes(limits.AMQP_FRAME + 1)),
    "long body of a message": DELIVER
    + frames.header(1, b"\0\0", limits.AMQP_FRAME + 1)
    + frame(3, 1, bytes(limits.AMQP_FRAME + 1)),
    "long header": long_header(MOST_HEADER),
    "long header of a message": DELIVER + long_header(MOST_HEADER, 1) + frame(3, 1, b"x"),
    "heartbeat with a payload": frame(8, 0, b"\xce" + FORGED[:-1]),
    "surplus in a method": frame(1, 1, acknowledge(1)[7:] + FORGED[:-1]),
    "surplus in a delivery": frame(1, 1, DELIVER[7:] + FORGED[:-1]),
    "short method": frames.method(1, frames.ACK, b"\0"),
    "empty method": frame(1, 1, b""),
    "a client's method": frames.method(1, frames.TX_COMMIT),
    "delivery on channel 0": frame(1, 0, DELIVER[7:-1]),
}


@pytest.fixture(scope="module")
def billing(company: Company) -> Session:
    return Session(company, "billing")


def outcome(session: Session, reads: list[bytes]) -> tuple[bytes, bytes, str]:
    """What each side gets when the broker's bytes come in these reads, and the framing error."""
    session.reconnect()
    session.consume("billing")
    to_client = b"".join(session.broker(read) for read in reads)
    return to_client, session.to_broker(), str(session.sealed.fault or "")


def cut(data: bytes, places: list[int]) -> list[bytes]:
    return [data[a:b] for a, b in pairwise([0, *sorted(places), len(data)])]


@pytest.mark.parametrize("error", FRAMING_ERRORS)
def test_nothing_passes_after_a_framing_error(
    company: Company, billing: Session, error: str
) -> None:
    good = deliver(sealed(company))
    data = good + FRAMING_ERRORS[error] + FORGED + good
    inside = len(good) + len(FRAMING_ERRORS[error]) - 1
    for places in ([], [len(good) + 8], [inside]):
        to_client, to_broker, _ = outcome(billing, cut(data, places))
        assert [kind for kind, _ in frames_of(to_client)] == [1, 2, 3]
        assert (body_of(to_client), to_broker) == (b"1 chair", b"")
        assert billing.sealed.fault.reply == 501


def test_a_header_beyond_the_frame_size_is_parsed_like_any_other(billing: Session) -> None:
    """RabbitMQ makes such headers when it adds x-death to a full one."""
    data = long_header(200_000) + FORGED
    for places in ([], [199_900]):
        to_client, to_broker, fault = outcome(billing, cut(data, places))
        assert (to_client, fault) == (b"", "")
        assert b"not-sealed" in to_broker


@pytest.fixture(scope="module")
def samples(company: Company) -> list[bytes]:
    """What a broker may send, right and wrong."""
    sealer = company.sealer()
    good = [sealer.seal(body, exchange="orders", routing_key="eu").body for body in "abc"]
    large = sealer.seal(bytes(9000), exchange="orders", routing_key="eu").body
    head = amqp_format.head_of(large)
    return [
        b"".join(deliver(body, tag=tag) for tag, body in enumerate(good, 1)),
        deliver(good[0]),
        deliver(large),
        deliver(head + b"x"),
        deliver(b""),
        deliver(good[1], consumer="unknown"),
        FORGED,
        DELIVER,
        frames.header(1, b"\0\0", 5),
        frame(2, 1, b"short"),
        frame(3, 1, b"12345"),
        frame(3, 1, b""),
        long_header(200_000),
        HEARTBEAT_FRAME,
        acknowledge(1),
        acknowledge(1, channel=OWN_CHANNEL),
        frames.close(1, 404, "gone"),
        frames.method(1, frames.CHANNEL_CLOSE_OK),
        *FRAMING_ERRORS.values(),
    ]


@pytest.mark.extended
@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.data())
def test_every_way_to_cut_an_input_gives_the_same_output(
    billing: Session, samples: list[bytes], data: st.DataObject
) -> None:
    right = st.integers(0, len(samples) - len(FRAMING_ERRORS) - 1)
    chosen = data.draw(st.lists(right | right | st.integers(0, len(samples) - 1), max_size=8))
    stream = bytearray(b"".join(samples[each] for each in [0, *chosen]))
    place = st.integers(0, len(stream) - 1)
    for at in data.draw(st.lists(place, max_size=1)):
        stream[at] ^= data.draw(st.integers(1, 255))
    ends = [sum(len(samples[each]) for each in [0, *chosen][:n]) for n in range(1, len(chosen) + 2)]
    near_an_end = st.builds(int.__add__, st.sampled_from(ends), st.integers(-12, 12))
    places = data.draw(st.lists(place | near_an_end.filter(lambda at: at >= 0), max_size=12))
    whole = outcome(billing, [bytes(stream)])
    assert outcome(billing, cut(bytes(stream), places)) == whole
    assert b"FORGED" not in whole[0]
    assert whole[2] != "the proxy failed"


@pytest.mark.extended
def test_cuts_within_frame_headers_do_not_change_the_output(
    billing: Session, samples: list[bytes]
) -> None:
    stream = (
        samples[0] + samples[3] + HEARTBEAT_FRAME + FORGED + FRAMING_ERRORS["wrong end"] + FORGED
    )
    whole = outcome(billing, [stream])
    assert body_of(whole[0]) == b"abc"
    assert outcome(billing, cut(stream, list(range(len(stream))))) == whole
    ends = [at for at, byte in enumerate(stream) if byte == 0xCE]
    for at in {at + step for at in ends for step in range(21)}:
        assert outcome(billing, cut(stream, [at])) == whole, at


def test_a_clients_framing_error_lets_no_plaintext_pass(company: Company) -> None:
    shop = Session(company, "shop")
    assert shop.client(acknowledge(1)[:-1] + b"\0", publish(body=b"SECRET")) == b""
    assert shop.sealed.fault.reply == 501


def test_a_plain_messages_properties_cannot_smuggle_frames(company: Company) -> None:
    """A queue without a rule takes anything, but must not carry frames for one that has a rule."""
    billing = Session(company, "billing")
    billing.consume("billing")
    billing.client(frames.method(1, frames.CONSUME, b"\0\0" + text("free") + text("f") + bytes(5)))
    assert b"FORGED" not in billing.broker(deliver(b"", b"\0\0\xce" + FORGED[:-1], consumer="f"))


def test_the_lengths_of_methods_are_those_of_another_implementation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = {"shortstr": "abc", "longstr": "abcde", "bit": True}
    checked = 0
    for kind in commands.INDEX_MAPPING.values():
        if broker_methods._BY_NAME.get(kind.index.to_bytes(4)) is None:
            assert not kind.name.endswith("Ok") or kind.name.startswith("Connection.")
            continue
        monkeypatch.setattr(kind, "validate", lambda _: None)  # it wants reserved fields empty
        method = kind.__new__(kind)
        for name in kind.__slots__:
            setattr(method, name, values.get(kind.amqp_type(name), 7))
        channel = int(not kind.name.startswith("Connection."))
        payload = pamqp.frame.marshal(method, channel)[7:-1]
        broker_methods.check(channel, payload)
        for wrong in (payload + b"\0", payload[:-1]):
            with pytest.raises(AmqpFault):
                broker_methods.check(channel, wrong)
        checked += 1
    assert checked == 34

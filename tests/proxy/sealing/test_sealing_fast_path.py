"""The fast path gives the same messages as the ordinary path."""

from __future__ import annotations

import random

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.proxy.sealing import frames
from ciphermq.proxy.sealing.fast_path import DeliveryFastPath, PublishFastPath
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import Session, content, text

PROPERTIES = [
    {},
    {"delivery_mode": 2},
    {"headers": {"n": 1}, "message_id": "x-ciphermq-id" * 3, "reply_to": "answers"},
    {"headers": {"x-death": "no", "BCC": "b"}, "expiration": "1000", "priority": 3},
]


@pytest.fixture
def fast_runs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record how many bytes each run of the fast path handles."""
    used: list[int] = []
    for way in (DeliveryFastPath, PublishFastPath):

        def run(self, data, at, size, out, run=way.run) -> int:
            end = run(self, data, at, size, out)
            used.append(end - at)
            return end

        monkeypatch.setattr(way, "run", run)
    return used


ACK = frames.method(1, frames.ACK, b"\0" * 9)


def ordinary(session: Session) -> Session:
    """Disable the session's fast path, and return the session."""
    for stream in (session.sealed.client, session.sealed.broker):
        stream.note_message = lambda like, make: None
    return session


def cut(rng: random.Random, data: bytes) -> list[bytes]:
    """The bytes as sockets may return them."""
    parts = []
    while data:
        size = rng.choice((len(data), rng.randrange(1, 9000)))
        parts.append(data[:size])
        data = data[size:]
    return parts


@pytest.mark.parametrize("seed", range(12))
def test_the_fast_path_delivers_the_same_bytes_as_the_ordinary_path(
    company: Company, seed: int, fast_runs: list[int]
) -> None:
    rng = random.Random(seed)
    sealer = company.sealer(to=["billing", "shop"])
    key = sealer.renew()
    stream, some = b"", PROPERTIES[0]
    for tag in range(1, 120):
        if rng.random() < 0.1:
            some = rng.choice(PROPERTIES)
        if rng.random() < 0.03:
            key = sealer._make_key()
        size = rng.choice((0, 5, 5, 5, 5, 5, 700, 5000))
        exchange, sent = "orders", now_ms()
        if rng.random() < 0.05:
            exchange, sent = rng.choice((("other", sent), ("orders", sent - 10**9)))
        route = amqp_format.route(exchange.encode(), b"eu")
        body = key.seal(sent, route, property_list.encode(some), rng.randbytes(size))
        if rng.random() < 0.05:
            at = rng.randrange(len(key.head), len(body))
            body = body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :]
        outer = property_list.outside(property_list.encode(some))
        if rng.random() < 0.03:
            body, outer = b"not sealed", b"\0\0"
        consumer = "t" if rng.random() < 0.9 else "u"
        arguments = text(consumer) + tag.to_bytes(8, "big") + b"\0" + text("orders") + text("eu")
        method = frames.method(1, frames.DELIVER, arguments)
        stream += method + content(outer, body, rng.choice((4096, 131072)))
        if rng.random() < 0.1:
            stream += ACK
    found = []
    for way in (ordinary, lambda session: session):
        session = way(Session(company, "billing"))
        session.consume("billing")
        session.client(
            frames.method(1, frames.CONSUME, b"\0\0" + text("billing") + text("u") + b"\0" * 5)
        )
        got = [session.broker(part) for part in cut(random.Random(seed), stream)]
        found.append((b"".join(got), session.to_broker()))
    assert found[0] == found[1]
    assert sum(fast_runs) > len(stream) / 20


@pytest.mark.parametrize("seed", range(6))
def test_publishes_sealed_on_the_fast_path_open_unchanged(
    company: Company, seed: int, fast_runs: list[int]
) -> None:
    """Keys and nonces are random, so the test opens the messages instead of comparing
    ciphertexts."""
    rng = random.Random(seed)
    shop, billing = Session(company, "shop"), ordinary(Session(company, "billing"))
    billing.consume("billing")
    stream, expected, some = b"", [], PROPERTIES[0]
    for _ in range(80):
        if rng.random() < 0.1:
            some = rng.choice(PROPERTIES)
        body = rng.randbytes(rng.choice((0, 5, 5, 5, 5, 700, 200_000)))
        route = text("orders") + text("eu" if rng.random() < 0.9 else "us")
        method = frames.method(1, frames.PUBLISH, b"\0\0" + route + b"\0")
        stream += method + content(property_list.encode(some), body, rng.choice((4096, 131072)))
        expected.append((route, body))
        if rng.random() < 0.1:
            stream += ACK
    sent = b"".join(shop.client(part) for part in cut(rng, stream))
    assert sent.count(ACK) == stream.count(ACK)
    assert any(fast_runs)
    opener = company.opener()
    assert list(published(sent, opener)) == expected


def published(data: bytes, opener: object) -> list[tuple[bytes, bytes]]:
    """Route and content of each sealed message in these frames."""
    found, at, route, parts, missing = [], 0, b"", [], 0
    while at < len(data):
        size = int.from_bytes(data[at + 3 : at + 7], "big")
        kind, payload = data[at], data[at + 7 : at + 7 + size]
        at += size + 8
        if kind == 1 and payload[:4] == frames.PUBLISH:
            route = payload[6:-1]
        elif kind == 2:
            parts, missing = [], int.from_bytes(payload[4:12], "big")
        elif kind == 3:
            parts.append(payload)
            missing -= len(payload)
            if not missing:
                exchange, routing_key = amqp_format.split_route(route)
                opened = opener.open(b"".join(parts), exchange=exchange, routing_key=routing_key)
                found.append((route, opened.body))
    return found

"""A DELIVER without its sealed batch, for a client that has just been sent it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import MalformedFrame
from ciphermq.protocol.cmq2.frames import DeliverFrame, Hello
from ciphermq.protocol.cmq2.machine import Cmq2Machine
from ciphermq.protocol.cmq2.rules import Role

SIZE = 10_000


def greeted(*, takes_repeats: bool) -> tuple[Cmq2Machine, Cmq2Machine]:
    client, server = Cmq2Machine(Role.CLIENT), Cmq2Machine(Role.SERVER)
    server.receive_data(b"".join(client.send(Hello(takes_repeats=takes_repeats))))
    client.receive_data(b"".join(server.send(Hello())))
    client.events()
    return client, server


def delivery(
    filler: int, bitmap: bytes = b"\1", *, dead: bool = False, size: int = SIZE
) -> DeliverFrame:
    sealed = bytes([filler]) + bytes(size - 1)
    return DeliverFrame(1, 2, 0, filler % 2 == 0, 3, bitmap, b"\x80" * dead, sealed)


@given(st.binary(min_size=40, max_size=200), st.booleans())
def test_the_client_gets_what_the_server_sent(sent: bytes, takes_repeats: bool) -> None:
    """Each byte of `sent` chooses one of 21 batches, a bitmap or none, and whether it is dead."""
    client, server = greeted(takes_repeats=takes_repeats)
    frames = [delivery(each // 4 % 21, b"\1" * (each & 1), dead=bool(each & 2)) for each in sent]
    for frame in frames:
        client.receive_data(b"".join(server.send(frame)))
    assert client.events() == frames


def test_only_a_client_that_offers_it_is_sent_a_batch_once() -> None:
    for takes_repeats, times in ((True, 1), (False, 20)):
        _, server = greeted(takes_repeats=takes_repeats)
        sent = sum(len(piece) for _ in range(20) for piece in server.send(delivery(1)))
        assert sent // SIZE == times


@pytest.mark.parametrize(
    ("batches", "size", "times"), [(15, SIZE, 1), (16, SIZE, 3), (8, 2**20, 1), (9, 2**20, 3)]
)
def test_alternating_dead_letters_are_sent_once_within_a_bound(
    batches: int, size: int, times: int
) -> None:
    client, server = greeted(takes_repeats=True)
    frames = [delivery(filler, dead=True, size=size) for filler in range(batches)] * 3
    sent = b"".join(piece for frame in frames for piece in server.send(frame))
    assert len(sent) // (batches * size) == times
    client.receive_data(sent)
    assert [bytes(each.sealed) for each in client.events()] == [each.sealed for each in frames]


def test_a_repeat_of_nothing_is_a_fault() -> None:
    client, server = greeted(takes_repeats=True)
    server.send(delivery(1))
    client.receive_data(b"".join(server.send(delivery(1))))
    assert isinstance(client.fault, MalformedFrame)

"""The handshake's table: every state, every method, every cut."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import AmqpFault, NotAmqp
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.handshake import (
    FIRST,
    TABLE,
    AmqpRole,
    ConnectionMethod,
    Handshake,
    HandshakeState,
)
from proxy.helpers.sessions import (
    HEADER,
    OPEN,
    OPEN_OK,
    START_OK,
    TUNE_OK,
    frame,
    method,
    start_ok,
    text,
)

AS_BROKER = [HEADER, START_OK, TUNE_OK, OPEN]
AS_CLIENT = [methods.start("PLAIN"), methods.TUNE, OPEN_OK]
WAITING = [
    state for state in HandshakeState if state not in (HandshakeState.DONE, HandshakeState.CLOSED)
]


def steps(role: AmqpRole, parts: list[bytes]) -> tuple[list[ConnectionMethod], Handshake]:
    handshake, taken = Handshake(role), []
    for part in parts:
        handshake.feed(part)
        while (step := handshake.next_step()) is not None:
            taken.append(step.method)
    return taken, handshake


def in_state(state: HandshakeState) -> Handshake:
    """Return a handshake that has reached `state`."""
    if state is HandshakeState.CLOSING:
        _, handshake = steps(AmqpRole.BROKER, AS_BROKER[:2])
        handshake.close()
        return handshake
    for role, said in ((AmqpRole.BROKER, AS_BROKER), (AmqpRole.CLIENT, AS_CLIENT)):
        for many in range(len(said) + 1):
            _, handshake = steps(role, said[:many])
            if handshake.state is state:
                return handshake
    raise AssertionError(state)


def spoken(which: ConnectionMethod) -> bytes:
    return HEADER if which is ConnectionMethod.PROTOCOL_HEADER else method(which.value, bytes(16))


@given(sizes=st.lists(st.integers(1, 60), max_size=20), extra=st.binary(max_size=20))
def test_any_cut_gives_the_same_steps_as_a_broker(sizes: list[int], extra: bytes) -> None:
    """The header and StartOk in one write, all in one, or byte by byte."""
    behind = frame(1, 1, extra)
    data = b"".join(AS_BROKER) + behind
    parts, at = [], 0
    for size in sizes:
        parts.append(data[at : at + size])
        at += size
    taken, handshake = steps(AmqpRole.BROKER, [*parts, data[at:]])
    assert taken == [
        ConnectionMethod.PROTOCOL_HEADER,
        ConnectionMethod.START_OK,
        ConnectionMethod.TUNE_OK,
        ConnectionMethod.OPEN,
    ]
    assert handshake.state is HandshakeState.HELD
    assert handshake.rest() == behind


@given(sizes=st.lists(st.integers(1, 60), max_size=20), extra=st.binary(max_size=20))
def test_any_cut_gives_the_same_steps_as_a_client(sizes: list[int], extra: bytes) -> None:
    data = b"".join(AS_CLIENT) + extra
    parts, at = [], 0
    for size in sizes:
        parts.append(data[at : at + size])
        at += size
    taken, handshake = steps(AmqpRole.CLIENT, [*parts, data[at:]])
    assert taken == [ConnectionMethod.START, ConnectionMethod.TUNE, ConnectionMethod.OPEN_OK]
    assert handshake.state is HandshakeState.DONE
    assert handshake.rest() == extra


@pytest.mark.parametrize(("state", "which"), list(itertools.product(WAITING, ConnectionMethod)))
def test_each_state_accepts_only_the_methods_in_its_table(
    state: HandshakeState, which: ConnectionMethod
) -> None:
    """A method in the table leads to its next state.

    Any other is refused with a code and a text.
    """
    handshake = in_state(state)
    handshake.feed(spoken(which))
    next_state = TABLE.get((state, which))
    if next_state is not None:
        step = handshake.next_step()
        assert step is not None
        assert step.method is which
        assert handshake.state is next_state
    elif state is HandshakeState.HEADER:
        with pytest.raises(NotAmqp):
            handshake.next_step()
    elif which is ConnectionMethod.PROTOCOL_HEADER:
        with pytest.raises(AmqpFault, match=r"65 .*type") as caught:
            handshake.next_step()
        assert caught.value.reply == 501
    elif state is HandshakeState.CLOSING:
        assert handshake.next_step() is None
        assert handshake.state is state
    else:
        with pytest.raises(AmqpFault) as caught:
            handshake.next_step()
        wanted = (
            methods.NOT_IMPLEMENTED if which is ConnectionMethod.SECURE else methods.COMMAND_INVALID
        )
        assert caught.value.reply == wanted
        if which is not ConnectionMethod.SECURE:
            assert str(caught.value) == f"COMMAND_INVALID - {which.name} instead of {state.value}"


def test_every_state_is_reached_and_left() -> None:
    assert {state for state, _ in TABLE} == set(WAITING)
    reached = set(TABLE.values()) | set(FIRST.values()) | {HandshakeState.CLOSING}
    assert reached == set(HandshakeState)


@pytest.mark.parametrize(
    "state", [state for state in WAITING if state is not HandshakeState.HEADER]
)
def test_heartbeats_change_nothing(state: HandshakeState) -> None:
    handshake = in_state(state)
    handshake.feed(methods.HEARTBEAT_FRAME * 3)
    assert handshake.next_step() is None
    assert handshake.state is state
    assert not handshake.held


@pytest.mark.parametrize(
    ("said", "reply", "pattern"),
    [
        (frame(3, 0, b"body"), 505, "UNEXPECTED_FRAME .*StartOk"),
        (method(11, channel=3), 504, "CHANNEL_ERROR .*channel 3"),
        (method(10, of=20), 503, "COMMAND_INVALID - method 20.10 instead of StartOk"),
        (frame(1, 0, b"\0"), 503, "COMMAND_INVALID - method 0.0 instead of StartOk"),
        (frame(9, 0, b""), 501, "FRAME_ERROR .*9 .*type"),
        (b"\1\0\0\0\2\0\1\0", 501, "FRAME_ERROR - a frame of 131073 bytes"),
        (START_OK[:-1] + b"\0", 501, "FRAME_ERROR .*byte 0"),
    ],
)
def test_a_hostile_frame_is_refused_with_a_reply_code_and_a_reason(
    said: bytes, reply: int, pattern: str
) -> None:
    handshake = in_state(HandshakeState.START_OK)
    handshake.feed(said)
    with pytest.raises(AmqpFault, match=pattern) as caught:
        handshake.next_step()
    assert caught.value.reply == reply


@pytest.mark.parametrize(
    ("said", "pattern"),
    [
        (b"AMQP\x03\x01\x00\x00", "AMQP 3.1.0.0, not 0.9.1"),
        (b"AMQP\x01\x01\x00\x09", "AMQP 1.1.0.9, not 0.9.1"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01", "TLS"),
        (b"GET / HTTP/1.1", "not AMQP"),
        (b"\0", "not AMQP"),
    ],
)
def test_another_protocol_raises_not_amqp(said: bytes, pattern: str) -> None:
    handshake = Handshake(AmqpRole.BROKER)
    handshake.feed(said)
    with pytest.raises(NotAmqp, match=pattern):
        handshake.next_step()


def test_frames_for_the_broker_wait_while_the_client_is_held() -> None:
    handshake = in_state(HandshakeState.HELD)
    pipelined = method(10, b"\0", channel=1, of=20)
    handshake.feed(methods.HEARTBEAT_FRAME + pipelined[:5])
    assert handshake.next_step() is None
    handshake.feed(pipelined[5:])
    assert handshake.next_step() is None
    assert handshake.rest() == pipelined


def test_a_long_token_among_the_credentials_is_taken() -> None:
    """A StartOk may be as long as the greatest frame: JSON web tokens are."""
    taken, _ = steps(
        AmqpRole.BROKER, [HEADER, start_ok(text(b"x", bytes(60_000)), response=bytes(60_000))]
    )
    assert taken == [ConnectionMethod.PROTOCOL_HEADER, ConnectionMethod.START_OK]


def test_after_close_only_the_answer_counts() -> None:
    handshake = in_state(HandshakeState.CLOSING)
    handshake.feed(frame(3, 1, b"late") + TUNE_OK + method(51))
    step = handshake.next_step()
    assert step is not None
    assert step.method is ConnectionMethod.CLOSE_OK
    assert handshake.state is HandshakeState.CLOSED
    handshake.feed(method(51))
    assert handshake.next_step() is None

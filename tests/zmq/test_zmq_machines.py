"""The state machines of dealer and router, without sockets, on a network that misbehaves."""

from __future__ import annotations

import random
import re
from collections import deque
from itertools import count
from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq.crypto.pki.names import client_id_of
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    TlsFailed,
    UsageError,
    WaitTimeout,
)
from ciphermq.zmq.protocol import blocks
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import ALPN
from ciphermq.zmq.protocol.dealer import (
    ZMQ_IDLE,
    ZMQ_KEEPALIVE,
    ZMQ_RETIRE,
    DealerMachine,
    Timeouts,
)
from ciphermq.zmq.protocol.endpoint import MAX_ZMQ_BARE, ZMQ_PACKET_MESSAGES
from ciphermq.zmq.protocol.packet import (
    Buffer,
    PacketHeader,
    PacketKind,
    parse,
)
from ciphermq.zmq.protocol.router import Peer, RouterMachine, SessionLimits
from ciphermq.zmq.protocol.session import ZMQ_WINDOW
from support.security.certificates import Certificates

# --- both machines ------------------------------------------------------------------------------


class Network:
    """A dealer and a router, and messages between them that a test may spoil; time is a number."""

    def __init__(
        self, certificates: Certificates, kind: PacketKind = PacketKind.DATA, **times: float
    ) -> None:
        numbers = count(1)
        self.now = 1000.0
        self.times = Timeouts(**times)
        self.ends: list[tuple[Peer | None, CipherMQError | None]] = []
        self.dealer = DealerMachine(
            certificates.client("alice", protocols=(ALPN,)),
            kind,
            server_name="localhost",
            new_token=lambda: next(numbers).to_bytes(16, "big"),
            times=self.times,
        )
        self.router = RouterMachine(
            certificates.server(protocols=(ALPN,)),
            identify=client_id_of,
            bare=kind is PacketKind.BARE,
            on_end=lambda *end: self.ends.append(end),
            times=self.times,
        )
        self.to_router: deque[list[bytes]] = deque()
        self.to_dealer: deque[list[bytes]] = deque()
        self.sent = 0

    def collect(self) -> None:
        for frames in self.dealer.outgoing(self.now):
            self.to_router.append([b"id", *map(bytes, frames)])
            self.sent += 1
        for _, frames in self.router.outgoing():
            assert bytes(frames[0]) == b"id"
            self.to_dealer.append([bytes(frame) for frame in frames[1:]])
            self.sent += 1

    def turn(self) -> bool:
        """One round; whether anything moved."""
        self.collect()
        moved = bool(self.to_router or self.to_dealer)
        while self.to_router:
            self.router.receive(self.to_router.popleft(), self.now)
        while self.to_dealer:
            self.dealer.receive(self.to_dealer.popleft(), self.now)
        return moved

    def settle(self) -> None:
        while self.turn():
            pass

    def tick(self) -> None:
        """Run the timers of both machines, and deliver the packets that they send."""
        self.router.tick(self.now)
        for frames in self.dealer.tick(self.now):
            self.to_router.append([b"id", *map(bytes, frames)])
        self.settle()

    def received(self) -> list[list[bytes]]:
        found = [parts for _, parts in self.router.inbox]
        self.router.inbox.clear()
        self.router.take()
        return found


def test_the_window_bounds_the_bytes_in_flight(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    net.settle()
    assert net.received() == [[b"first"]]
    size = 1_000_000
    for _ in range(30):
        net.dealer.send([bytes(size)])
    net.settle()
    under_way = sum(len(parts[0]) for _, parts in net.router.inbox)
    assert under_way <= ZMQ_WINDOW + zmq_limits.ZMQ_PACKET
    found = []
    for _ in range(30):
        found += net.received()
        net.settle()
    assert [len(parts[0]) for parts in found] == [size] * 30


@pytest.mark.extended
def test_every_fault_of_the_network_is_noticed(certificates: Certificates) -> None:
    chance = random.Random(5)
    for fault in ("lose", "swap", "repeat", "flip"):
        net = Network(certificates)
        errors, found, sent = 0, [], 0
        while sent < 60:
            for _ in range(3):
                net.dealer.send([b"%d" % sent])
                net.collect()
                sent += 1
            queue = net.to_router
            if len(queue) > 1 and chance.random() < 0.4:
                at = chance.randrange(len(queue) - 1)
                if fault == "lose":
                    del queue[at]
                elif fault == "swap":
                    queue[at], queue[at + 1] = queue[at + 1], queue[at]
                elif fault == "repeat":
                    queue.insert(at, queue[at])
                else:
                    spoilt = bytearray(queue[at][-1])
                    spoilt[-1] ^= 1
                    queue[at][-1] = bytes(spoilt)
            net.settle()
            found += [int(parts[0]) for parts in net.received()]
            net.tick()
            try:
                net.dealer.raise_error()
            except ConnectionLost:
                errors += 1
            except CipherMQError:
                errors += 1
            net.now += 10
        assert found == sorted(set(found)), fault  # none twice, none out of order
        if fault == "repeat":
            assert (errors, found) == (0, list(range(sent)))
        else:
            assert errors > 0, fault
            assert 0 < len(found) < sent, fault
        assert net.router.sessions <= 2


@pytest.mark.parametrize("lost", ["request", "answer"])
def test_a_message_that_is_lost_with_none_behind_it_is_missed(
    certificates: Certificates, lost: str
) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.received()
    if lost == "request":
        net.dealer.send([b"two"])
        net.collect()
        net.to_router.clear()
    else:
        net.router.send(peer, [b"two"])
        net.collect()
        net.to_dealer.clear()
    net.tick()
    net.now += ZMQ_KEEPALIVE + 1
    net.tick()
    with pytest.raises(ConnectionLost, match=r"\d messages.*lost"):
        net.dealer.raise_error()


def test_the_last_message_of_a_session_that_is_replaced_is_missed(
    certificates: Certificates,
) -> None:
    net = Network(certificates, tls_records=3)
    net.dealer.send([b"0"])
    net.settle()
    lost = False
    errors, found = [], []
    for number in range(1, 12):
        net.dealer.send([b"%d" % number])
        net.collect()
        current, following = net.dealer._current, net.dealer._next
        if current is not None and following is not None and not lost:
            for each in net.to_router:
                head = parse(each).head
                if head.token == current.session.token and head.kind is PacketKind.DATA:
                    net.to_router.remove(each)
                    lost = True
                    break
        net.turn()
        found += [int(parts[0]) for parts in net.received()]
        try:
            net.dealer.raise_error()
        except ConnectionLost as error:
            errors.append(str(error))
    net.settle()
    found += [int(parts[0]) for parts in net.received()]
    assert lost
    assert len(errors) == 1
    assert "reordered" in errors[0]
    assert any("reordered" in str(error) for _, error in net.ends)
    assert found == sorted(set(found))


def test_a_client_that_ignores_the_window_is_disconnected(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    net.settle()
    session = net.dealer._current.session  # type: ignore[union-attr]
    sent = 0
    while net.router.sessions:
        session.write(blocks.small([[bytes(60_000)]]))
        message = session.message()
        assert message is not None
        net.router.receive([b"id", *map(bytes, message)], net.now)
        sent += 60_000
        assert sent < 3 * ZMQ_WINDOW
    assert "window" in str(net.ends[0][1])


def test_a_graceful_end_is_raised_once(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    net.to_dealer.extend([[bytes(each) for each in frames[1:]] for frames in net.router.close()])
    net.settle()
    with pytest.raises(ConnectionLost, match="ended"):
        net.dealer.raise_error()
    net.dealer.raise_error()
    assert net.dealer.sessions == 1  # the next begins only when something is to be sent


def test_a_failed_session_is_not_replaced_before_its_error_is_raised(
    certificates: Certificates, tmp_path_factory: pytest.TempPathFactory
) -> None:
    net = Network(certificates)
    other_ca = Certificates(tmp_path_factory.mktemp("other_ca"))
    net.dealer.renew(other_ca.client("mallory", protocols=(ALPN,)))
    net.dealer.open()
    net.settle()
    for _ in range(5):
        net.now += 10
        net.settle()
    assert net.dealer.sessions == 1
    with pytest.raises(TlsFailed):
        net.dealer.raise_error()
    net.settle()
    assert net.dealer.sessions == 2


def test_the_start_of_a_large_message_causes_no_acknowledgement(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    while not net.router.inbox:
        assert net.turn()
    assert net.received() == [[b"first"]]
    # The router has not sent its greeting yet, so the next packets find an ACK scheduled.
    session = net.dealer._current.session
    before = session.sent
    net.dealer.send([bytes(limits.MIB)])
    for frames in net.dealer.outgoing(net.now):
        net.router.receive([b"id", *map(bytes, frames)], net.now)
    net.settle()
    assert session.acknowledged == before


def test_an_unknown_session_is_reset_at_once(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    fresh = Network(certificates)
    net.router = fresh.router
    net.dealer.send([b"two"])
    net.settle()
    with pytest.raises(ConnectionLost, match="unknown"):
        net.dealer.raise_error()
    net.dealer.send([b"three"])
    net.settle()
    assert net.received() == [[b"three"]]


def test_a_reason_of_a_reset_is_not_believed_blindly(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    token = net.dealer._current.session.token  # type: ignore[union-attr]
    reset = [b"", PacketHeader(PacketKind.RESET, token).encode() + b"\x1b[31m\xff" + b"x" * 5000]
    net.dealer.receive(reset, net.now)
    with pytest.raises(ConnectionLost) as caught:
        net.dealer.raise_error()
    assert "\x1b" not in str(caught.value)
    assert len(str(caught.value)) < 400


def test_a_silent_server_is_pinged_and_then_lost(certificates: Certificates) -> None:
    net = Network(certificates, keepalive=10, idle=1000)
    net.dealer.send([b"one"])
    net.settle()
    net.now += 11
    net.to_router.extend([[b"id", *map(bytes, each)] for each in net.dealer.tick(net.now)])
    assert len(net.to_router) == 1
    net.settle()
    net.now += 5
    assert list(net.dealer.tick(net.now)) == []
    for _ in range(5):
        net.now += 11
        list(net.dealer.tick(net.now))  # asked, and never answered
    with pytest.raises(ConnectionLost, match="silent for"):
        net.dealer.raise_error()


def test_handshakes_and_idle_sessions_end(certificates: Certificates) -> None:
    net = Network(certificates, handshake=10, idle=100)
    net.dealer.send([b"one"])
    net.collect()
    net.router.receive(net.to_router.popleft(), net.now)
    net.now += 11
    net.router.tick(net.now)
    assert net.router.sessions == 0
    assert "within 10 s" in str(net.ends[0][1])
    list(net.dealer.tick(net.now))
    net.now += 10
    net.router._now.clear()
    net.settle()
    assert net.received() == [[b"one"]]
    net.now += 101
    net.router.tick(net.now)
    assert net.router.sessions == 0
    assert "101 s" in str(net.ends[-1][1])


def test_another_client_cannot_take_a_session_over(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    mallory = DealerMachine(
        certificates.client("mallory", protocols=(ALPN,)),
        PacketKind.DATA,
        server_name="localhost",
        new_token=lambda: b"m" * 16,
    )
    victim, net.dealer = net.dealer, mallory
    mallory.open()
    net.settle()
    speaker = mallory._current
    assert speaker is not None
    speaker.replaces(victim._current.session)  # type: ignore[union-attr]
    mallory.send([b"mine now?"])
    net.settle()
    assert peer.alive
    assert peer.client == "alice"
    assert net.router.inbox[-1][0].client == "mallory"
    net.router.send(peer, [b"for alice"])
    net.dealer = victim
    net.settle()
    assert list(victim.inbox) == [[b"for alice"]]


def test_a_req_is_owed_one_answer_and_no_more(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST)
    net.dealer.send([b"question", bytes(500_000)])
    for _ in range(10):
        for frames in list(net.dealer.outgoing(net.now)):
            net.router.receive([b"id", *map(bytes, frames)], net.now)
        answers = [[bytes(each) for each in frames[1:]] for _, frames in net.router.outgoing()]
        assert len(answers) <= 1
        for frames in answers:
            net.dealer.receive(frames, net.now)
    ((peer, parts),) = net.router.inbox
    assert [len(part) for part in parts] == [8, 500_000]
    net.router.send(peer, [b"answer"])
    ((_, frames),) = net.router.outgoing()
    net.dealer.receive([bytes(each) for each in frames[1:]], net.now)
    assert list(net.dealer.inbox) == [[b"answer"]]
    assert list(net.router.outgoing()) == []


# --- malicious clients --------------------------------------------------------------------------


def hostile(net: Network, *contents: Buffer) -> None:
    """Send raw blocks in Alice's session, bypassing the checks of her dealer."""
    session = net.dealer._current.session  # type: ignore[union-attr]
    for block in contents:
        session.write(block)
    message = session.message()
    assert message is not None
    net.router.receive([b"id", *map(bytes, message)], net.now)


@pytest.mark.parametrize(
    "block",
    [
        blocks.small([[]]),
        blocks.small([[b""] * (zmq_limits.MAX_PARTS + 1)]),
        b"\0\0\0\6\1\xdd\0\1\0\1\x90",
        b"\0\0\0\2\2\0\0",
        blocks.replaces(blocks.Replaced(b"r" * 16, 1)),
    ],
    ids=["no part", "many parts", "many messages", "large without parts", "replaces late"],
)
def test_a_malformed_block_ends_the_session_and_is_not_delivered(
    certificates: Certificates, block: Buffer
) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    net.settle()
    assert net.received() == [[b"first"]]
    hostile(net, block)
    assert net.received() == []
    assert "protocol" in str(net.ends[0][1])


@pytest.mark.extended
def test_empty_messages_cannot_fill_the_memory(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    net.settle()
    assert net.received() == [[b"first"]]
    full = blocks.small([[b""]] * blocks.MAX_BLOCK_MESSAGES)
    hostile(net, *[full] * (ZMQ_PACKET_MESSAGES // blocks.MAX_BLOCK_MESSAGES))
    assert len(net.received()) == ZMQ_PACKET_MESSAGES
    hostile(net, *[full] * 80)
    assert net.received() == []
    assert "too many" in str(net.ends[0][1])


@pytest.mark.extended
def test_as_many_empty_messages_as_can_wait_are_sent(certificates: Certificates) -> None:
    net = Network(certificates)
    sent = 0
    while not net.dealer.full:
        net.dealer.send([b""])
        sent += 1
    net.settle()
    assert len(net.received()) == sent


@pytest.mark.extended
def test_more_messages_wait_than_a_block_may_have(certificates: Certificates) -> None:
    net = Network(certificates)
    for number in range(blocks.MAX_BLOCK_MESSAGES + 3):
        net.dealer.send([b"%d" % number])
    found = []
    for _ in range(8):
        net.settle()
        found += net.received()
    assert found == [[b"%d" % number] for number in range(blocks.MAX_BLOCK_MESSAGES + 3)]


def test_a_session_that_has_sent_data_cannot_replace_another(
    certificates: Certificates,
) -> None:
    net = Network(certificates)
    net.dealer.send([b"first"])
    net.settle()
    token = net.dealer._current.session.token  # type: ignore[union-attr]
    first = net.router.inbox.popleft()[0]
    net.dealer._current = None
    net.dealer.send([b"second"])
    net.settle()
    second = net.router.inbox.popleft()[0]
    hostile(net, blocks.replaces(blocks.Replaced(token, 1)))
    assert first.alive
    assert not second.alive
    assert "replaces" in str(net.ends[0][1])
    with pytest.raises(ConnectionLost, match="Peer"):
        net.router.send(second, [b"x"])
    net.router.send(first, [b"y"])
    net.settle()
    assert list(net.dealer.inbox) == [[b"y"]]


# --- sessions that take over, end, and begin with other certificates ----------------------------


def begin_next(net: Network) -> None:
    """Have the dealer's session replaced, once, as far as the next one's handshake."""
    net.dealer._times = Timeouts(tls_records=1)
    net.collect()
    net.dealer._times = Timeouts()
    assert net.dealer._next is not None
    while (following := net.dealer._next) is not None and not following.session.established:
        assert net.turn()


@pytest.mark.parametrize("window_opens", [True, False])
def test_what_a_server_has_begun_to_send_goes_on_in_the_next_session(
    certificates: Certificates, window_opens: bool
) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    ((peer, _),) = net.router.inbox
    sent = [[b"first"], [b"x" * 20_000_000], [b"third"], [b"y" * 40_000]]
    for parts in sent:
        net.router.send(peer, parts)
    net.settle()  # until the window is closed
    begin_next(net)
    if window_opens:
        net.dealer.take()
    for _ in range(20):
        net.settle()
        net.dealer.take()
    assert list(net.dealer.inbox) == sent
    assert net.router.sessions == 1
    net.dealer.raise_error()
    assert net.ends == []


def test_what_waits_goes_as_soon_as_the_next_session_is_free(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    net.dealer.send([bytes(20_000_000)])
    net.settle()
    begin_next(net)
    net.dealer.send([b"after"])
    for _ in range(20):
        net.router.take()
        for _, frames in net.router.outgoing():
            net.dealer.receive([bytes(frame) for frame in frames[1:]], net.now)
        for frames in net.dealer.outgoing(net.now):
            net.router.receive([b"id", *map(bytes, frames)], net.now)
        current = net.dealer._current
        assert current is not None
        # No later packet may come to trigger a send, so no message may be left waiting.
        assert current.mid_message or not net.dealer.waiting.messages
    assert [len(parts[0]) for parts in net.received()] == [5, 20_000_000, 5]


def test_a_next_session_that_is_refused_is_tried_again_in_time(
    certificates: Certificates, tmp_path: Path
) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    net.dealer.renew(Certificates(tmp_path).client("alice", protocols=(ALPN,)))
    net.dealer._times = Timeouts(tls_records=1)
    for number in range(10):
        net.dealer.send([b"%d" % number])
        net.settle()
    assert net.dealer.sessions == 2
    net.now += limits.RECONNECT_BACKOFF_MAX
    net.settle()
    assert net.dealer.sessions == 3
    assert len(net.received()) == 11  # the first one goes on meanwhile


def test_a_session_fails_while_a_message_is_half_encrypted(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.dealer.send([bytes(20_000_000)])
    net.settle()
    net.router.take()  # the packet with the alert also opens the window
    session = peer.speaker.session  # type: ignore[union-attr]
    head, body = (
        PacketHeader(PacketKind.DATA, session.token, session._out, session._processed),
        b"\x17\3\3\0\x20",
    )
    net.dealer.receive([b"", head.encode() + body + bytes(32)], net.now)
    with pytest.raises(TlsFailed):
        net.dealer.raise_error()
    net.dealer.send([b"again"])
    net.now += limits.RECONNECT_BACKOFF_MAX
    net.settle()
    assert net.received()[-1] == [b"again"]


def test_a_request_that_failed_is_not_sent_with_the_next(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST, handshake=10)
    net.dealer.send([b"lost"])
    list(net.dealer.outgoing(net.now))
    net.now += 11
    list(net.dealer.tick(net.now))
    with pytest.raises(WaitTimeout):
        net.dealer.raise_error()
    net.now += 10
    net.dealer.send([b"asked again"])
    for _ in range(10):
        for frames in list(net.dealer.outgoing(net.now)):
            net.router.receive([b"id", *map(bytes, frames)], net.now)
        for _, frames in list(net.router.outgoing()):
            net.dealer.receive([bytes(each) for each in frames[1:]], net.now)
    assert net.received() == [[b"asked again"]]


@pytest.mark.parametrize("dropped", [False, True], ids=["the server has it", "it was dropped"])
def test_a_long_idle_session_is_replaced_before_anything_is_sent(
    certificates: Certificates, dropped: bool
) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.received()
    net.tick()
    if not dropped:
        net.router.send(peer, [b"answer"])
        net.collect()
    kept, net.to_dealer = net.to_dealer, deque()
    net.now += ZMQ_IDLE + 1
    if dropped:
        net.router.tick(net.now)
        assert not peer.alive
    net.dealer.send([b"later"])
    net.collect()
    net.to_dealer = kept + net.to_dealer
    net.settle()
    net.dealer.raise_error()
    assert net.received() == [[b"later"]]
    assert net.dealer.sessions == 2
    assert net.router.sessions == 1
    assert list(net.dealer.inbox) == ([] if dropped else [[b"answer"]])
    assert peer.alive is not dropped
    net.now += ZMQ_RETIRE + 1
    net.tick()
    net.dealer.raise_error()


def test_a_router_ends_a_session_in_order(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.settle()
    ((peer, _),) = net.router.inbox
    assert net.router.peers == [peer]
    net.router.send(peer, [bytes(20_000_000)])
    net.collect()
    net.router.end(peer, "it was revoked")
    net.router.end(peer, "it was revoked")
    assert (net.router.peers, net.router.sessions, peer.alive) == ([], 0, False)
    ((who, why),) = net.ends
    assert who is peer
    assert str(why) == str(peer.error) == "it was revoked"
    with pytest.raises(ConnectionLost, match="it was revoked"):
        net.router.send(peer, [b"x"])
    net.settle()
    with pytest.raises(ConnectionLost, match="ended"):
        net.dealer.raise_error()


def test_contexts_are_checked_when_they_are_renewed(certificates: Certificates) -> None:
    net = Network(certificates)
    with pytest.raises(UsageError, match="client_context"):
        net.dealer.renew(certificates.server(protocols=(ALPN,)))
    with pytest.raises(UsageError, match="server_context"):
        net.router.renew(certificates.client("alice", protocols=(ALPN,)))
    net.dealer.send([b"hello"])
    net.settle()
    assert net.received() == [[b"hello"]]


def test_messages_lost_in_a_server_restart_are_reported(
    certificates: Certificates,
) -> None:
    net = Network(certificates)
    net.dealer.send([b"one"])
    net.settle()
    net.router = Network(certificates).router  # the undelivered messages are lost
    net.now += ZMQ_IDLE
    net.dealer.send([b"two"])
    net.settle()
    assert net.received() == [[b"two"]]
    net.dealer.raise_error()
    net.now += ZMQ_RETIRE + 1
    net.tick()
    with pytest.raises(ConnectionLost, match="may be lost"):
        net.dealer.raise_error()
    net.dealer.send([b"three"])
    net.settle()
    assert net.received() == [[b"three"]]
    assert net.dealer.sessions == 2


def test_a_half_lost_large_message_raises(certificates: Certificates) -> None:
    net = Network(certificates)
    net.dealer.send([b"large", bytes(3 * ZMQ_WINDOW)])
    net.settle()
    net.router = Network(certificates).router
    net.now += ZMQ_IDLE
    net.dealer.send([b"after it"])
    for _ in range(5):
        net.settle()
        net.now += ZMQ_KEEPALIVE + 1
        net.tick()
    with pytest.raises(ConnectionLost, match=r"dropped|silent"):
        net.dealer.raise_error()
    net.settle()
    assert net.received() == [[b"after it"]]


def test_a_req_that_has_waited_long_enough_may_ask_again(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST)
    answers: list[list[bytes]] = []

    def ask(question: bytes, *, lose: str = "") -> None:
        net.dealer.send([question])
        for _ in range(6):
            net.collect()
            if lose == "request" and net.dealer.established:
                net.to_router.clear()
            net.turn()
            while net.router.inbox:
                peer, parts = net.router.inbox.popleft()
                if lose != "answer":
                    net.router.send(peer, parts)
            net.router.take()
        answers.extend(net.dealer.inbox)
        net.dealer.inbox.clear()

    ask(b"one")
    for lose in ("request", "answer"):
        ask(b"two", lose=lose)
        assert answers == [[b"one"]]
        with pytest.raises(UsageError, match="answer"):
            net.dealer.send([b"three"])
        net.dealer.timed_out()
        ask(b"three")
        assert answers == [[b"one"], [b"three"]]
        answers.pop()


def test_an_answer_that_comes_too_late_is_not_the_next_ones(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.router.inbox.clear()
    net.dealer.timed_out()
    net.router.send(peer, [b"late answer to one"])
    net.settle()
    net.dealer.send([b"two"])
    net.settle()
    assert not net.dealer.inbox
    ((peer, _),) = net.router.inbox
    net.router.send(peer, [b"answer to two"])
    net.settle()
    assert list(net.dealer.inbox) == [[b"answer to two"]]


def test_a_req_that_closes_frees_its_session(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.router.send(peer, [b"answer"])
    net.settle()
    for frames in net.dealer.close():
        net.router.receive([b"id", *map(bytes, frames)], net.now)
    assert net.router.sessions == 0
    assert net.ends == [(peer, None)]


def test_a_slow_answer_can_still_be_sent(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.REQUEST)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.now += 3 * ZMQ_IDLE
    net.tick()
    net.router.send(peer, [b"at last"])
    net.settle()
    assert list(net.dealer.inbox) == [[b"at last"]]
    net.now += ZMQ_IDLE + 1
    net.tick()
    assert net.router.sessions == 0


def test_a_client_with_all_its_sessions_can_replace_one(certificates: Certificates) -> None:
    net = Network(certificates, tls_records=10)
    net.router._bounds = SessionLimits(per_client=1)
    for number in range(100):
        net.dealer.send([b"%d" % number])
        net.settle()
        net.dealer.raise_error()
    assert net.received() == [[b"%d" % number] for number in range(100)]
    assert net.dealer.sessions > 5
    assert net.router.sessions == 1


def test_a_refused_session_replaces_none(certificates: Certificates) -> None:
    net = Network(certificates, tls_records=10)
    net.dealer.send([b"first"])
    net.settle()
    net.router._bounds = SessionLimits(per_client=0)
    for number in range(10):
        net.dealer.send([b"%d" % number])
        net.settle()
        net.dealer.raise_error()
    assert net.dealer.sessions > 1
    assert len(net.received()) == 11
    ((peer, error),) = net.ends
    assert peer is None
    assert "sessions already" in str(error)


@pytest.mark.parametrize("size", [0, MAX_ZMQ_BARE + 1])
def test_the_bare_protocol_refuses_unfit_sizes(certificates: Certificates, size: int) -> None:
    net = Network(certificates, PacketKind.BARE)
    with pytest.raises(UsageError, match=f"has 1 to {MAX_ZMQ_BARE} bytes, not {size}"):
        net.dealer.send([bytes(size)])


def test_the_largest_bare_message_fits_into_a_frame(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.BARE)
    net.dealer.send([bytes(MAX_ZMQ_BARE)])
    largest = 0
    for _ in range(6):
        net.collect()
        largest = max([largest, *(len(frame) for frames in net.to_router for frame in frames)])
        net.turn()
    assert MAX_ZMQ_BARE < largest <= zmq_limits.MAX_ZMQ_FRAME
    assert [len(part) for part in net.router.inbox[0][1]] == [MAX_ZMQ_BARE]


def test_a_bare_server_that_began_anew_is_noticed(certificates: Certificates) -> None:
    net = Network(certificates, PacketKind.BARE)
    net.dealer.send([b"one"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.router.send(peer, [b"answer"])
    net.settle()
    assert net.dealer.inbox.popleft() == [b"answer"]
    net.router = Network(certificates, PacketKind.BARE).router
    net.dealer.send([b"two"])
    net.settle()
    with pytest.raises(ConnectionLost, match="no such session"):
        net.dealer.raise_error()
    net.dealer.send([b"three"])
    net.settle()
    assert net.received() == [[b"three"]]


@pytest.mark.extended
def test_a_clients_half_sent_messages_have_a_bound(certificates: Certificates) -> None:
    net = Network(certificates)
    net.router._bounds = SessionLimits(large=50 * limits.MIB)
    found: list[list[bytes]] = []
    for _ in range(2):  # one after the other they may be as large as they like
        net.dealer.send([bytes(40 * limits.MIB)])
        while net.dealer.pending:
            net.settle()
            found += net.received()
    assert [len(parts[0]) for parts in found] == [40 * limits.MIB] * 2
    begun = b"".join(map(bytes, blocks.large([bytes(30 * limits.MIB)])))[:100_000]
    for token in (b"a" * 16, b"b" * 16):
        assert not net.ends
        net.dealer = DealerMachine(
            certificates.client("alice", protocols=(ALPN,)),
            PacketKind.DATA,
            server_name="localhost",
            new_token=lambda token=token: token,  # type: ignore[misc]
        )
        net.dealer.open()
        net.settle()
        hostile(net, begun)
    ((peer, error),) = net.ends
    assert peer is not None
    assert not peer.alive
    assert re.search("alice.* 52428800 .* 62914560", str(error))
    assert net.router._large == {"alice": 30 * limits.MIB}


@pytest.mark.parametrize("at_once", [True, False])
def test_a_req_that_does_not_wait_for_its_answer_is_ended(
    certificates: Certificates, at_once: bool
) -> None:
    """A server that answers each message would otherwise get an error for answering twice."""
    net = Network(certificates, PacketKind.REQUEST)
    net.dealer.send([b"first"])
    net.settle()
    ((peer, _),) = net.router.inbox
    net.router.send(peer, [b"answer"])
    net.settle()
    net.received()
    session = net.dealer._current.session  # type: ignore[union-attr]
    for sent in [[b"one", b"two"]] if at_once else [[b"one"], [b"two"]]:
        for block in sent:
            session.write(blocks.small([[block]]))
        message = session.message()
        assert message is not None
        net.router.receive([b"id", *map(bytes, message)], net.now)
    assert not peer.alive
    assert "REQ" in str(net.ends[-1][1])
    assert len(net.received()) <= 1


def test_a_restarted_handshake_keeps_the_timeout_that_a_slow_server_needs(certificates) -> None:
    """With the first, short timeout, a slow server could answer every probe and nothing else."""
    network = Network(certificates)
    dealer = network.dealer
    dealer.servers = 2
    dealer.greet()
    while dealer.sessions < 7:  # nothing answers, so the timeout grows
        network.now += 0.5
        list(dealer.tick(network.now))
        list(dealer.outgoing(network.now))
    dealer.restart_handshake()
    list(dealer.outgoing(network.now))
    sessions = dealer.sessions
    for _ in range(8):
        network.now += 0.5
        list(dealer.tick(network.now))
        list(dealer.outgoing(network.now))
    assert dealer.sessions == sessions


def test_a_move_tells_a_silent_server_from_one_that_fails_the_handshake(
    certificates: Certificates, authority: Certificates
) -> None:
    network = Network(certificates)
    network.router = Network(authority).router  # its certificate is from another CA
    dealer = network.dealer
    dealer.send([b"?"])
    network.collect()
    network.to_router.clear()
    network.now += 60
    list(dealer.tick(network.now))
    network.now += 60
    network.collect()
    assert (dealer.moves, dealer.left_answered_session) == (1, False)

    network.settle()
    with pytest.raises(TlsFailed):
        dealer.raise_error()
    network.now += 60
    network.collect()
    assert (dealer.moves, dealer.left_answered_session) == (2, True)

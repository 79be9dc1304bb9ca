"""An open session: bytes both ways, and every way it may end."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import socket

import pytest

from ciphermq.proxy import limits
from ciphermq.proxy.admission.requests import Admission
from ciphermq.proxy.amqp import methods, properties
from ciphermq.proxy.amqp.frames import Frame
from ciphermq.proxy.model import ProxyTimeouts
from ciphermq.proxy.session.endpoint import PACED, UnsentBytes
from ciphermq.proxy.session.session import ProxySession
from proxy.helpers.sessions import (
    HEADER,
    OPEN,
    START_OK,
    TUNE_OK,
    Peer,
    Rig,
    frame,
    method,
    tune_ok,
)
from support.waiting import TIMEOUT

SOON = 0.2
"""A timeout, in seconds, that a test waits for."""
PUBLISH = method(40, b"\0\0\0\5queue\0", channel=1, of=60) + frame(2, 1, bytes(14))


def reply(close: Frame) -> tuple[int, str]:
    assert close.method == (10, 50), close
    return properties.read_close(close.payload)


def only(rig: Rig) -> ProxySession:
    (session,) = rig.sessions.values()
    return session


async def swallow(peer: Peer, size: int) -> str:
    """Read this many bytes, and return their hash."""
    digest = hashlib.sha256()
    async with asyncio.timeout(TIMEOUT):
        while size:
            data = await peer.reader.read(min(size, 1 << 20))
            assert data, "the stream ended too soon"
            digest.update(data)
            size -= len(data)
    return digest.hexdigest()


# --- bytes both ways ----------------------------------------------------------------------------


async def test_large_and_tiny_frames_go_both_ways_at_the_same_time() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        large = frame(3, 1, os.urandom(131_064)) * 80
        tiny = (PUBLISH + frame(3, 1, b"x" * 100)) * 30_000
        digests = hashlib.sha256(large).hexdigest(), hashlib.sha256(tiny).hexdigest()
        client.send(large)
        broker.send(tiny)
        got = await asyncio.gather(swallow(broker, len(large)), swallow(client, len(tiny)))
        assert tuple(got) == digests
        received, sent = only(rig).counts()[0], only(rig).counts()[1]
        assert received.frames == 4 + 80
        assert sent.frames == 3 + 90_000
        assert sent.bytes == sum(map(len, (methods.start("PLAIN"), methods.TUNE, tiny))) + 13
        assert only(rig).unsent == 0


async def test_a_header_that_the_broker_made_too_large_comes_through() -> None:
    """Each dead-lettering enlarges the header. The proxy leaves it to the client to accept it."""
    async with Rig() as rig:
        client, broker = await rig.opened()
        delivery = frame(1, 1, b"deliver") + frame(2, 1, bytes(300_000)) + frame(3, 1, b"body")
        for cut in (20, 17, 0):
            broker.send(delivery[:cut])
            await broker.settle()
            await asyncio.sleep(0.01)
            broker.send(delivery[cut:])
            assert await client.exactly(len(delivery)) == delivery
        broker.send(frame(3, 1, bytes(300_000)))
        assert reply(await client.frame())[0] == 541


async def test_heartbeats_and_blocked_pass_untouched() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        for one in (methods.HEARTBEAT_FRAME, method(60, b"\6reason"), method(61)):
            broker.send(one)
            assert await client.exactly(len(one)) == one
            client.send(one)
            assert await broker.exactly(len(one)) == one


async def test_a_close_by_the_client_goes_to_the_broker_and_its_answer_back() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        client.send(methods.close(200, "bye"))
        assert reply(await broker.frame()) == (200, "bye")
        broker.send(methods.CLOSE_OK)
        broker.close()
        await client.method(51)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_a_close_by_the_broker_goes_to_the_client() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        broker.send(methods.close(320, "CONNECTION_FORCED - stopping"))
        assert reply(await client.frame()) == (320, "CONNECTION_FORCED - stopping")
        client.send(methods.CLOSE_OK)
        await broker.method(51)
        client.close()
        assert await broker.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_a_clients_missing_close_ok_is_not_waited_for_for_ever() -> None:
    async with Rig(timeouts=ProxyTimeouts(close_ok=SOON)) as rig:
        client, broker = await rig.opened()
        broker.send(methods.close(200, "bye"))
        assert methods.close(200, "bye") in await client.end()
        await rig.over()
        assert rig.endings == ["graceful"]


@pytest.mark.extended
async def test_a_client_waits_for_its_close_ok_as_long_as_it_likes() -> None:
    """A broker that is out of memory reads neither the Close nor the messages before it."""
    async with Rig(timeouts=ProxyTimeouts(close_ok=SOON)) as rig:
        client, broker = await rig.opened()
        broker.reader._transport.pause_reading()  # type: ignore[attr-defined]
        said = frame(3, 1, bytes(100_000)) * 100 + methods.close(200, "bye")
        client.send(said)
        await rig.until(lambda: only(rig).unsent > 0)
        broker.reader._transport.resume_reading()  # type: ignore[attr-defined]
        await swallow(broker, len(said))
        await asyncio.sleep(3 * SOON)
        assert rig.sessions
        broker.send(methods.CLOSE_OK)
        await client.method(51)
        client.close()
        await rig.over()
        assert rig.endings == ["graceful"]


# --- one side is lost ---------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["close", "reset"])
async def test_a_client_that_snaps_ends_its_brokers_connection(how: str) -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        said = PUBLISH + frame(3, 1, b"the last words")
        client.send(said)
        assert await broker.exactly(len(said)) == said
        client.close() if how == "close" else client.reset()
        assert await broker.end() == b""
        await rig.over()
        assert rig.endings == ["client"]


@pytest.mark.parametrize("how", ["close", "reset"])
async def test_a_client_is_told_when_its_broker_is_lost(how: str) -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        delivered = frame(3, 1, b"delivered")
        broker.send(delivered)
        assert await client.exactly(len(delivered)) == delivered
        broker.close() if how == "close" else broker.reset()
        code, sentence = reply(await client.frame())
        assert code == 320
        assert sentence.startswith("CONNECTION_FORCED - the broker")
        client.send(frame(3, 1, b"sent before it knew"), methods.CLOSE_OK)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["broker"]


async def test_a_broker_that_dies_within_a_frame_leaves_a_bare_end() -> None:
    """The proxy can't send a Close within a frame: the client would read it as part of the
    frame."""
    async with Rig() as rig:
        client, broker = await rig.opened()
        begun = frame(3, 1, bytes(1000))[:500]
        broker.send(begun)
        await rig.until(lambda: only(rig).counts()[1].bytes > 500)
        broker.close()
        assert await client.end() == begun
        await rig.over()
        assert rig.endings == ["broker"]


async def test_a_client_that_ignores_the_brokers_loss_is_cut_off() -> None:
    async with Rig(timeouts=ProxyTimeouts(close_ok=SOON)) as rig:
        client, broker = await rig.opened()
        broker.close()
        await client.method(50)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["broker"]


# --- hostile peers ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("said", "sentence"),
    [
        (b"\3\0\1\0\2\0\1", "FRAME_ERROR .*131073.*131072"),
        (frame(3, 1, b"x")[:-1] + b"\0", "FRAME_ERROR .* 0 .*206"),
        (b"nonsense...", "FRAME_ERROR .*110"),
    ],
)
async def test_a_client_that_sends_no_frames_is_closed_with_501(said: bytes, sentence: str) -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        good = PUBLISH + frame(3, 1, b"good")
        client.send(good + said + bytes(20))
        assert await broker.exactly(len(good)) == good
        assert await broker.end() == b""
        code, text = reply(await client.frame())
        assert code == 501
        assert re.match(sentence, text)
        client.send(methods.CLOSE_OK)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["client"]


async def test_a_broker_that_sends_no_frames_loses_its_client_to_a_541() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        good = frame(3, 1, b"good")
        broker.send(good + b"HTTP/1.1 500 Oops\r\n")
        assert (await client.frame()).raw == good
        code, sentence = reply(await client.frame())
        assert code == 541
        assert re.match("INTERNAL_ERROR .*FRAME_ERROR", sentence)
        assert await broker.end() == b""
        client.send(methods.CLOSE_OK)
        await rig.over()
        assert rig.endings == ["broker"]


async def test_a_wrong_end_of_a_frame_that_has_begun_leaves_a_bare_end() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        wrong = frame(3, 1, bytes(1000))[:-1] + b"\0"
        broker.send(wrong[:500])
        await rig.until(lambda: only(rig).counts()[1].bytes > 500)
        broker.send(wrong[500:])
        assert await client.end() == wrong[:500]
        await rig.over()


async def test_garbage_from_both_sides_ends_the_session_once() -> None:
    async with Rig(timeouts=ProxyTimeouts(close_ok=SOON)) as rig:
        client, broker = await rig.opened()
        client.send(b"x" * 100_000)
        broker.send(b"y" * 100_000)
        await asyncio.gather(client.end(), broker.end())
        client.close()
        await rig.over()
        assert len(rig.endings) == 1


@pytest.mark.parametrize("slow", ["client", "broker"])
async def test_a_slow_reader_costs_one_buffer(slow: str) -> None:
    """Data that the reader doesn't accept stays in the sender's socket and in the sender."""
    async with Rig() as rig:
        client, broker = await rig.opened()
        reads, writes = (client, broker) if slow == "client" else (broker, client)
        reads.reader._transport.pause_reading()  # type: ignore[attr-defined]
        flood = frame(3, 1, bytes(100_000)) * 400
        writes.send(flood)
        await rig.until(lambda: only(rig).unsent > 0)
        before = -1
        while before != (before := only(rig).counts()[0].bytes + only(rig).counts()[1].bytes):
            await asyncio.sleep(0.05)
        assert 0 < only(rig).unsent <= limits.PROXY_BUFFER
        assert UnsentBytes.total == only(rig).unsent
        assert before < len(flood)
        session = only(rig)
        waited = sum(each.waited for each in session.counts())
        assert waited > 0  # counted during the wait: a broker's memory may be full for hours
        reads.reader._transport.resume_reading()  # type: ignore[attr-defined]
        assert await swallow(reads, len(flood)) == hashlib.sha256(flood).hexdigest()
        assert only(rig).unsent == UnsentBytes.total == 0
        assert sum(each.waited for each in session.counts()) >= waited


@pytest.mark.extended
async def test_many_slow_readers_get_less_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Once a worker's buffer budget is used up, each session buffers one small read at most."""
    monkeypatch.setattr("ciphermq.proxy.session.endpoint.PROXY_UNSENT_TOTAL", 0)
    async with Rig() as rig:
        client, broker = await rig.opened()
        client.reader._transport.pause_reading()  # type: ignore[attr-defined]
        flood = frame(3, 1, bytes(100_000)) * 400
        broker.send(flood)
        await rig.until(lambda: only(rig).unsent > 0)
        assert only(rig).unsent <= limits.PROXY_SMALL_BUFFER
        client.reader._transport.resume_reading()  # type: ignore[attr-defined]
        assert await swallow(client, len(flood)) == hashlib.sha256(flood).hexdigest()


async def test_a_lost_client_frees_its_buffers() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        client.reader._transport.pause_reading()  # type: ignore[attr-defined]
        broker.send(frame(3, 1, bytes(100_000)) * 400)
        await rig.until(lambda: only(rig).unsent > 0)
        client.reset()
        await rig.over()
        assert UnsentBytes.total == 0


async def test_a_silent_machine_is_asked_and_a_slow_one_waited_for() -> None:
    """The proxy uses TCP keepalive. TCP_USER_TIMEOUT would also disconnect a peer that is alive but
    not reading."""
    async with Rig(timeouts=ProxyTimeouts(stall=40)) as rig:
        await rig.opened()
        session = only(rig)
        assert session._tunnel is not None
        for end in (session._tunnel.client, session._tunnel.broker):
            option = end.sock.getsockopt
            assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 40
            assert option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 10
            assert option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0
            assert option(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1


# --- what an operator does ----------------------------------------------------------------------


async def test_a_graceful_disconnect_comes_between_two_frames() -> None:
    """What the client was sending still reaches the broker, which is closed only then."""
    async with Rig() as rig:
        client, broker = await rig.opened()
        large = frame(3, 1, os.urandom(100_000))
        broker.send(large[:60_000])
        assert await client.exactly(60_000) == large[:60_000]
        only(rig).disconnect_graceful()
        only(rig).disconnect_graceful()  # the second call changes nothing
        assert only(rig).describe()["disconnected"]
        broker.send(large[60_000:], frame(3, 1, b"not whole yet")[:12])
        assert await client.exactly(40_008) == large[60_000:]
        assert reply(await client.frame()) == (320, methods.COME_AGAIN)
        last = PUBLISH + frame(3, 1, b"published before it saw the Close")
        client.send(last[:30])
        await client.settle()
        client.send(last[30:], methods.CLOSE_OK)
        assert await broker.exactly(len(last)) == last
        assert reply(await broker.frame()) == (200, "OK")
        broker.send(methods.CLOSE_OK)
        assert await client.end() == b""
        assert await broker.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


@pytest.mark.parametrize("cut", range(1, 13))
async def test_a_close_ok_in_two_chunks_is_still_not_passed_on(cut: int) -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        said = PUBLISH + frame(3, 1, b"body") + methods.CLOSE_OK
        only(rig).disconnect_graceful(320, "CONNECTION_FORCED - the proxy stops")
        assert reply(await client.frame()) == (320, "CONNECTION_FORCED - the proxy stops")
        client.send(said[:-cut])
        await client.settle()
        await asyncio.sleep(0)
        client.send(said[-cut:])
        assert await broker.exactly(len(said) - 12) == said[:-12]
        assert reply(await broker.frame()) == (200, "OK")
        broker.send(methods.CLOSE_OK)
        await rig.over()
        assert rig.endings == ["graceful"]


@pytest.mark.parametrize("begun", [1, 8, 20])
async def test_a_disconnect_within_the_clients_frame_lets_it_end(begun: int) -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        said = method(40, b"\0\0\0\5queue\0", channel=1, of=60)
        client.send(said[:begun])
        assert await broker.exactly(begun) == said[:begun]
        only(rig).disconnect_graceful()
        assert reply(await client.frame()) == (320, methods.COME_AGAIN)
        client.send(said[begun:], methods.CLOSE_OK)
        assert await broker.exactly(len(said) - begun) == said[begun:]
        assert reply(await broker.frame()) == (200, "OK")
        broker.close()
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_a_close_of_the_clients_that_crosses_ours_is_answered() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).disconnect_graceful()
        client.send(methods.close(200, "me too"))
        await client.method(50)
        await client.method(51)
        assert reply(await broker.frame()) == (200, "OK")
        broker.send(methods.CLOSE_OK)
        await rig.over()
        assert rig.endings == ["graceful"]


@pytest.mark.extended
@pytest.mark.parametrize("silent", ["client", "broker"])
async def test_a_graceful_disconnect_does_not_wait_for_ever(silent: str) -> None:
    async with Rig(timeouts=ProxyTimeouts(close_ok=1.0)) as rig:
        client, broker = await rig.opened()
        only(rig).disconnect_graceful()
        await client.method(50)
        if silent == "broker":
            client.send(methods.CLOSE_OK)
            await broker.method(50)
        assert await client.end() == b""
        assert await broker.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_a_disconnect_stays_graceful_when_the_broker_is_lost() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).disconnect_graceful()
        await client.method(50)
        broker.reset()
        client.send(PUBLISH * 100, methods.CLOSE_OK)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_leaving_the_backend_closes_the_client_with_320() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).disconnect_backend()
        assert await broker.end() == b""
        assert reply(await client.frame())[0] == 320
        client.send(methods.CLOSE_OK)
        assert await client.end() == b""
        await rig.over()
        assert rig.endings == ["graceful"]


async def test_a_forced_disconnect_ends_both_at_once() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).force_disconnect()
        assert not rig.sessions
        assert await client.end() == b""
        assert await broker.end() == b""
        assert rig.endings == ["graceful"]


async def test_a_paused_session_passes_nothing_until_it_goes_on() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).pause()
        assert only(rig).paused
        client.send(PUBLISH)
        broker.send(PUBLISH)
        before = only(rig).counts()[0], only(rig).counts()[1]
        for _ in range(20):
            await asyncio.sleep(0.002)
        assert (only(rig).counts()[0], only(rig).counts()[1]) == before
        only(rig).resume()
        assert await client.exactly(len(PUBLISH)) == PUBLISH
        assert await broker.exactly(len(PUBLISH)) == PUBLISH
        assert not only(rig).paused


async def test_a_paused_session_can_be_disconnected() -> None:
    async with Rig() as rig:
        client, broker = await rig.opened()
        only(rig).pause()
        only(rig).disconnect_graceful()
        assert reply(await client.frame()) == (320, methods.COME_AGAIN)
        client.send(methods.CLOSE_OK)
        await broker.method(50)
        broker.close()
        await rig.over()
        assert rig.endings == ["graceful"]


# --- data rates ---------------------------------------------------------------------------------


async def test_a_paced_client_is_slowed_and_loses_nothing() -> None:
    async with Rig() as rig:
        rig.admission.granted = Admission(data_rate=200_000)
        client, broker = await rig.opened()
        said = frame(3, 1, os.urandom(100_000)) * 3
        client.send(said)
        tunnel = only(rig)._tunnel
        assert tunnel is not None
        await rig.until(lambda: bool(tunnel.client._paused & PACED))
        assert await broker.exactly(len(said)) == said
        back = frame(3, 1, bytes(100_000)) * 10  # this direction has no rate limit
        broker.send(back)
        assert await client.exactly(len(back)) == back


async def test_a_client_over_the_alarms_rate_is_logged_and_not_slowed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Rig() as rig:
        rig.admission.granted = Admission(data_rate_alarm=1000)
        client, broker = await rig.opened()
        client.send(frame(3, 1, bytes(500)))
        await broker.frame()
        assert "Data Rate Alarm" not in caplog.text
        client.send(frame(3, 1, bytes(50_000)))
        await broker.frame()
        assert "Data Rate Alarm" in caplog.text


# --- a paused vhost -----------------------------------------------------------------------------


@pytest.mark.extended
async def test_a_client_of_a_paused_vhost_is_held_between_two_frames() -> None:
    """The client still gets what its broker sends, and the broker still gets heartbeats."""
    async with Rig() as rig:
        broker = await rig.broker()
        client = await rig.client()
        client.send(HEADER, START_OK, tune_ok(1), OPEN)
        peer = await broker.accept()
        await peer.open()
        for number in (10, 30, 41):
            await client.method(number)
        begun = frame(3, 1, b"begun before")
        client.send(begun[:3])
        assert await peer.exactly(3) == begun[:3]
        only(rig).pause_client()
        assert only(rig).paused
        client.send(begun[3:], PUBLISH)
        assert await peer.exactly(len(begun) - 3) == begun[3:]
        assert await peer.exactly(16) == 2 * methods.HEARTBEAT_FRAME
        peer.send(PUBLISH)
        assert await client.exactly(len(PUBLISH)) == PUBLISH
        only(rig).disconnect_graceful()
        assert reply(await client.frame()) == (320, methods.COME_AGAIN)
        client.send(methods.CLOSE_OK)
        assert (await peer.frame()).raw + (await peer.frame()).raw == PUBLISH
        await peer.method(50)
        peer.close()
        await rig.over()


async def test_a_session_that_opens_while_its_vhost_is_paused_is_held() -> None:
    async with Rig() as rig:
        broker = await rig.broker()
        client = await rig.client()
        client.send(HEADER, START_OK, TUNE_OK, OPEN, PUBLISH)
        peer = await broker.accept()
        only(rig).pause_client()
        await peer.open()
        for number in (10, 30, 41):
            await client.method(number)
        assert (await peer.frame()).raw + (await peer.frame()).raw == PUBLISH  # read earlier
        client.send(PUBLISH)
        before = only(rig).counts()[0]
        for _ in range(20):
            await asyncio.sleep(0.002)
        assert only(rig).counts()[0] == before
        only(rig).disconnect_backend()
        assert reply(await client.frame())[0] == 320


@pytest.mark.extended
async def test_what_a_broker_sends_stays_there_when_a_held_client_is_gone() -> None:
    """A consumer without acknowledgements would lose its whole queue while its vhost is paused."""
    async with Rig() as rig:
        client, peer = await rig.opened()
        only(rig).pause_client()
        client.send(PUBLISH)  # sent before leaving; the broker gets it after the pause
        client.close()
        await client.writer.wait_closed()
        before, message = only(rig).counts()[1].bytes, PUBLISH + frame(3, 1, bytes(1_000))

        def lost() -> int:
            return only(rig).counts()[1].bytes - before

        async with asyncio.timeout(TIMEOUT):
            while peer.writer.transport.get_write_buffer_size() < 1 << 20:
                peer.send(message * 100)
                await asyncio.sleep(0)
                assert lost() < 4 * limits.PROXY_BUFFER
        only(rig).disconnect_graceful()
        await rig.over()
        assert rig.endings == ["graceful"]

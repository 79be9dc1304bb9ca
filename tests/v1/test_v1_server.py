"""The client programs of 1.x against a real server, which is killed while they send.

The server is a process of its own, with a configuration and certificates of 1.x. Every version of
the clients runs at the same time, over TLS 1.2 and 1.3.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.v1_clients import (
    TLS_1_2,
    TLS_1_3,
    Binding,
    PipelinedSender,
    Place,
    Receiver,
    Sender,
)
from support.suite.soak import sized
from support.waiting import TIMEOUT, until_async
from v1.helpers.v1_certificates import make_certificates
from v1.helpers.v1_server import confirmed_acks, receiving, write_config

pytestmark = [pytest.mark.timeout(500), pytest.mark.extended]

PRIVATE = bytes(range(32))
CLIENTS = list(product(("1.4.0", "1.4", "1.5"), (TLS_1_2, TLS_1_3)))


class Server:
    """A server's process, which restarts on the same port and files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        names = [f"{role}_{n}" for role in ("sender", "receiver") for n in range(len(CLIENTS))]
        make_certificates(directory / "certs", *names)
        self.config = write_config(directory, self.port)
        self.process: CommandProcess

    async def start(self) -> None:
        log = self.directory / "output"
        words = ["server", "--config", str(self.config)]
        environment = {"CIPHERMQ_STORAGE__RESERVE_MB": "1"}
        self.process = CommandProcess("server", words, log=log, environment=environment)
        await asyncio.to_thread(self.process.wait_for, "ciphermq ready on")

    def place(self, name: str, tls: ssl.TLSVersion) -> Place:
        certs = self.directory / "certs"
        own = certs / "clients" / name
        return Place(self.port, certs / "ca.crt", own / "client.crt", own / "client.key", tls=tls)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    found = Server(tmp_path)
    yield found
    found.process.kill()


class Pair:
    """A sender and a receiver of one version, with a queue of their own."""

    def __init__(self, server: Server, number: int, version: str, tls: ssl.TLSVersion) -> None:
        sender, receiver = f"sender_{number}", f"receiver_{number}"
        binding = Binding(f"{receiver}_queue", "CipherMQ_exchange", f"{receiver}_key")
        kind = PipelinedSender if version == "1.5" else Sender
        self.sender = kind(
            server.place(sender, tls),
            sender,
            receiver,
            binding,
            version,
            attempts=2000,
            pause=0.2,
            reply_timeout=TIMEOUT,
        )
        self.new_receiver = partial(
            Receiver, server.place(receiver, tls), receiver, binding, PRIVATE, version, pause=0.2
        )
        self.receiver = self.new_receiver()
        self.texts: list[str] = []

    def limit_backlog(self, most: int) -> None:
        self.sender.must_wait = lambda: len(self.sender.sent) - len(self.receiver.received) > most

    def source(self, is_done: Callable[[], bool]) -> Iterator[str]:
        while not is_done():
            self.texts.append(f"message {len(self.texts)}: 21.5 °C")
            yield self.texts[-1]

    async def receives_more(self, count: int) -> None:
        """Wait until `count` of the messages that are sent from now on have arrived."""
        wanted = len(self.texts) + count
        await until_async(lambda: len(self.receiver.received) >= wanted)

    async def check_received(self, kills: int) -> None:
        sender, receiver = self.sender, self.receiver
        await until_async(lambda: len(receiver.received) >= len(self.texts))
        # Replies come in order, so this one follows those to all earlier acks.
        await receiver.say("ack the-last-of-all")
        await until_async(lambda: "ACK_CONFIRMED the-last-of-all" in receiver.heard)
        assert sender.failed == sender.replies == []
        assert dict(receiver.received) == sender.sent
        assert sorted(text for _, text in receiver.received) == sorted(self.texts)
        assert receiver.connections > kills

    async def check_leftovers(self) -> None:
        """Only redelivered messages may be left in the queue, because 1.x acks no duplicate."""
        fresh = self.new_receiver()
        async with receiving(fresh):
            await self.sender.run(["the end"])
            await until_async(lambda: "the end" in [text for _, text in fresh.received])
            left = {message_id for message_id, text in fresh.received if text != "the end"}
            assert left <= set(self.receiver.duplicates)
            await until_async(lambda: len(confirmed_acks(fresh)) == len(left) + 1)
        assert fresh.duplicates == []


async def send_through_kills(
    server: Server, pairs: list[Pair], *, kills: int, between_kills: int
) -> None:
    """Kill the server while all pairs are sending, and check that every message arrives once."""
    await server.start()
    done = False
    async with AsyncExitStack() as stack:
        for pair in pairs:
            await stack.enter_async_context(receiving(pair.receiver))
        sending = asyncio.gather(*(pair.sender.run(pair.source(lambda: done)) for pair in pairs))
        stack.callback(sending.cancel)
        for kill in range(kills + 1):
            await asyncio.gather(*(pair.receives_more(between_kills) for pair in pairs))
            if kill < kills:
                server.process.kill()
                assert not sending.done(), sending.exception()
                await server.start()
        done = True
        await sending
        await asyncio.gather(*(pair.check_received(kills) for pair in pairs))
    await asyncio.gather(*(pair.check_leftovers() for pair in pairs))


async def test_no_version_loses_or_duplicates_a_message(server: Server) -> None:
    pairs = [Pair(server, number, *client) for number, client in enumerate(CLIENTS)]
    for pair in pairs:
        # Each kill waits for the whole backlog, which a faster sender would multiply every time.
        pair.limit_backlog(sized(30, soak=300))
    await send_through_kills(server, pairs, kills=sized(3, soak=12), between_kills=3)


@pytest.mark.parametrize("tls", [TLS_1_2, TLS_1_3], ids=["TLS 1.2", "TLS 1.3"])
@pytest.mark.soak
async def test_ten_thousand_messages_survive_two_kills(server: Server, tls: ssl.TLSVersion) -> None:
    await send_through_kills(server, [Pair(server, 0, "1.5", tls)], kills=2, between_kills=3400)

"""The client programs of 1.x in `support.queues.v1_clients` behave as the real ones, over
TLS 1.2 and 1.3."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from nacl import bindings

from ciphermq.protocol.v1_format import SessionSeal
from ciphermq.v1 import message as v1
from ciphermq.v1 import seal as sealing
from ciphermq.v1.keys import V1Key
from ciphermq.v1.message import Dialect
from support.queues.v1_clients import (
    TLS_1_2,
    TLS_1_3,
    Binding,
    PipelinedSender,
    Place,
    Receiver,
    Sender,
    connect,
    encode,
    make_message,
    open_message,
)
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until_async
from v1.helpers.v1_little_server import LittleServer
from v1.helpers.v1_server import receiving

BINDING = Binding("receiver_1_queue", "CipherMQ_exchange", "receiver_1_key")
PRIVATE = bytes(range(32))
PUBLIC = bindings.crypto_scalarmult_base(PRIVATE)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    found = Certificates(tmp_path_factory.mktemp("certificates"))
    for name in ("sender_1", "receiver_1"):
        found.client(name)
    return found


@pytest.fixture
async def server(certificates: Certificates) -> AsyncIterator[LittleServer]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(certificates.authority.path / "ca.crt")
    context.load_cert_chain(certificates.path("server", "crt"), certificates.path("server", "key"))
    running = LittleServer(context)
    await running.start()
    yield running
    await running.stop()


Places = Callable[[str], Place]


both_tls_versions = pytest.mark.parametrize(
    "place", [TLS_1_2, TLS_1_3], ids=["TLS 1.2", "TLS 1.3"], indirect=True
)


@pytest.fixture
def place(
    request: pytest.FixtureRequest, server: LittleServer, certificates: Certificates
) -> Places:
    def found(name: str) -> Place:
        ca: Path = certificates.authority.path / "ca.crt"
        files = (certificates.path(name, kind) for kind in ("crt", "key"))
        return Place(server.port, ca, *files, tls=getattr(request, "param", TLS_1_3))

    return found


def new_sender(place: Places, version: str) -> Sender:
    kind = PipelinedSender if version == "1.5" else Sender
    return kind(
        place("sender_1"),
        "sender_1",
        "receiver_1",
        BINDING,
        version,
        pause=0.01,
        reply_timeout=TIMEOUT,
    )


TEXTS = [f"message {number}: 21.5 °C" for number in range(60)]


@pytest.mark.parametrize("version", ["1.4.0", "1.4", "1.5"])
@both_tls_versions
async def test_messages_go_from_one_to_the_other(
    server: LittleServer, place: Places, version: str
) -> None:
    receiver = Receiver(place("receiver_1"), "receiver_1", BINDING, PRIVATE, version)
    async with receiving(receiver):
        sender = new_sender(place, version)
        await sender.run(TEXTS)
        await until_async(lambda: len(receiver.received) == len(TEXTS))
        await until_async(lambda: not server.queues[BINDING.queue])
    assert [text for _, text in receiver.received] == TEXTS
    assert sender.sent == dict(receiver.received)
    assert sender.failed == sender.replies == receiver.duplicates == []
    acked = [line for line in receiver.heard if line.startswith("ACK_CONFIRMED ")]
    assert len(acked) <= len(TEXTS)


@pytest.mark.parametrize("version", ["1.4", "1.5"])
@both_tls_versions
async def test_no_message_is_lost_or_duplicated_by_faults(
    server: LittleServer, place: Places, version: str
) -> None:
    receiver = Receiver(place("receiver_1"), "receiver_1", BINDING, PRIVATE, version, pause=0.01)
    async with receiving(receiver):
        server.silent_acks, server.deaf_acks = 2, 3
        sender = new_sender(place, version)
        sender.attempts = 5000
        sending = asyncio.create_task(sender.run(TEXTS))
        await until_async(lambda: len(receiver.received) > 20)
        for _ in range(2):
            # A connection that is still in its handshake would survive the stop.
            await until_async(lambda: receiver._lines is not None)
            before = receiver.connections
            await server.stop()
            await asyncio.sleep(0.02)
            await server.start()
            await until_async(lambda before=before: receiver.connections > before)  # type: ignore[misc]
        await sending
        await until_async(lambda: len(receiver.received) == len(TEXTS))
    assert sorted(text for _, text in receiver.received) == sorted(TEXTS)
    assert sender.failed == []
    assert receiver.connections > 3


async def test_a_sender_declares_gets_the_key_and_then_publishes(
    server: LittleServer, place: Places
) -> None:
    server.keys["receiver_1"] = encode(PUBLIC)
    await new_sender(place, "1.4").run(["a", "b"])
    declared = ["V1DeclareQueue", "V1DeclareExchange", "V1Bind"]
    assert server.commands == [*declared, "GetKey", *declared, "V1Publish", "V1Publish"]


async def test_a_receiver_registers_declares_and_then_consumes(
    server: LittleServer, place: Places
) -> None:
    async with receiving(Receiver(place("receiver_1"), "receiver_1", BINDING, PRIVATE)):
        pass
    declared = ["V1DeclareQueue", "V1DeclareExchange", "V1Bind"]
    assert server.commands == ["RegisterKey", *declared, "V1Consume"]


@pytest.mark.parametrize("version", ["1.4", "1.5"])
async def test_a_sender_fails_after_its_attempts(
    server: LittleServer, place: Places, version: str
) -> None:
    server.keys["receiver_1"] = encode(PUBLIC)
    server.refusal = "the queue is full"
    sender = new_sender(place, version)
    await sender.run(["a", "b"])
    assert sender.failed == ["a", "b"]
    assert server.commands.count("V1Publish") == 6
    assert sender.replies == ["Error: the queue is full"] * 6


async def test_a_sender_without_a_receivers_key_fails(place: Places) -> None:
    with pytest.raises(LookupError, match="Public key not found"):
        await new_sender(place, "1.4").run(["a"])


async def test_older_spellings_of_the_key_commands_work(
    server: LittleServer, place: Places
) -> None:
    receiver = Receiver(place("receiver_1"), "receiver_1", BINDING, PRIVATE)
    receiver.register = "register_key receiver_1"
    async with receiving(receiver):
        sender = new_sender(place, "1.4")
        sender.ask_for_key = "get_key"
        await sender.run(["a"])
        await until_async(lambda: len(receiver.received) == 1)


async def test_a_receiver_neither_delivers_nor_acks_a_duplicate(
    server: LittleServer, place: Places
) -> None:
    receiver = Receiver(place("receiver_1"), "receiver_1", BINDING, PRIVATE, pause=0.01)
    async with receiving(receiver):
        server.deaf_acks = 1
        sender = new_sender(place, "1.4")
        await sender.run(["a"])
        await until_async(lambda: bool(receiver.duplicates))
        await receiver.say("nonsense")  # its reply follows any ack of the duplicate
        await until_async(lambda: "Unknown command" in receiver.heard)
    assert [text for _, text in receiver.received] == ["a"]
    assert receiver.duplicates == list(sender.sent)
    assert server.commands.count("V1Ack") == 1
    assert list(server.queues[BINDING.queue]) == list(sender.sent)


@both_tls_versions
async def test_the_configured_version_of_tls_is_used(place: Places) -> None:
    lines = await connect(place("sender_1"))
    assert lines.tls == {TLS_1_2: "TLSv1.2", TLS_1_3: "TLSv1.3"}[place("sender_1").tls]
    assert await lines.ask("nonsense") == "Unknown command"
    await lines.close()


@pytest.mark.parametrize("version", ["1.4.0", "1.4", "1.5"])
def test_a_version_opens_its_own_messages_only(version: str) -> None:
    message = make_message(version, "sender_1", "receiver_1", PUBLIC, "text")
    assert ("tag" in message) == (version == "1.4.0")
    for other in ("1.4", "1.5"):
        if other == version[:3]:
            assert open_message(other, PRIVATE, message) == "text"
        else:
            with pytest.raises(Exception, match=r"(?i)decrypt"):
                open_message(other, PRIVATE, message)


# --- interoperability -----------------------------------------------------------------------------

DIALECTS = {
    "1.4.0": Dialect(SessionSeal.V1_4, separate_tag=True),
    "1.4": Dialect(SessionSeal.V1_4),
    "1.5": Dialect(SessionSeal.V1_5),
}


@pytest.mark.parametrize("version", DIALECTS)
def test_we_open_what_the_independent_client_seals(version: str) -> None:
    made = make_message(version, "sender_1", "receiver_1", PUBLIC, "21.5 °C")
    text = sealing.open_message(
        v1.parse(json.dumps(made).encode()),
        receiver="receiver_1",
        key=V1Key(PRIVATE),
        dialect=DIALECTS[version],
    )
    assert text.decode() == "21.5 °C"


@pytest.mark.parametrize("version", DIALECTS)
def test_the_independent_client_opens_what_we_seal(version: str) -> None:
    data = sealing.seal_message(
        "21.5 °C".encode(),
        message_id="sender_1-1-receiver_1",
        receiver="receiver_1",
        public_key=PUBLIC,
        dialect=DIALECTS[version],
    )
    assert open_message(version, PRIVATE, json.loads(data)) == "21.5 °C"

"""The adversaries' tools. None of them makes the checks that an honest program makes."""

from __future__ import annotations

import asyncio
import base64
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.cli.main import run
from ciphermq.crypto import group_records, key_records
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.interface import Opener, Signer
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.groups import open_keys
from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import CipherMQError, WrapRefused
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from ciphermq.identity.tokens import TokenPlan
from ciphermq.protocol import envelope, ids
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.grouprecord import GroupRecord
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.suites import Suite
from ciphermq.server.engine.interface import PublishRequest
from ciphermq.transport.dialler import dial
from ciphermq.transport.options import LinkOptions
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.softhsm import SoftHsm
from support.waiting import TIMEOUT

Join = Callable[..., Awaitable[Client]]

SECRET = "the vault opens with 4-8-15-16-23-42"
FROM_ALICE = [("alice", SECRET)]
"""What `deliver` returns for the genuine batch of most tests."""


# --- reading --------------------------------------------------------------------------------------


def shows(data: bytes, secret: bytes = SECRET.encode()) -> bool:
    """Whether `data` contains the secret: raw, in hexadecimal, or in Base64 at any offset."""
    encoded = [base64.b64encode(secret[skip:])[:-4] for skip in range(3)]
    return any(each in data for each in (secret, secret.hex().encode(), *encoded))


def contents(directory: Path) -> bytes:
    """All files beneath a directory."""
    return b"".join(path.read_bytes() for path in sorted(directory.rglob("*")) if path.is_file())


def keys_in(directory: Path) -> list[Opener]:
    """Every private key that can be read beneath a directory, whatever it is meant for."""
    found: list[Opener] = []
    for path in filter(Path.is_file, directory.rglob("*")):
        if path.suffix == ".key":
            with suppress(CipherMQError):
                found.append(FileOpener.load(path))
        with suppress(ValueError, TypeError):
            key = load_pem_private_key(path.read_bytes(), None)
            if isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name == "secp256r1":
                found.append(
                    FileOpener(Suite.P256, key.private_numbers().private_value.to_bytes(32))
                )
    return found


def group_keys(member: Client, *records: GroupRecord) -> list[Opener]:
    """Every key of a group that a client gets from these records."""
    found: list[Opener] = []
    for record in records:
        entry = record.member(member.name)
        if entry is not None and entry.secret is not None:
            opener = member.identity.keyring.find(entry.secret.key_id)
            found += [key.opener() for key in open_keys(record, member.name, entry.secret, opener)]
    return found


def session_key(sealed: bytes, openers: Iterable[Opener]) -> bytes | None:
    """Try every key on every wrap of a batch, whichever key its header names."""
    parts = envelope.parse(sealed)
    for opener in openers:
        for index, ref in enumerate(parts.header.receivers):
            info = derivation.wrap_info(parts.header_bytes, ref.client, ref.key_id)
            with suppress(WrapRefused):
                return opener.unwrap(parts.wrap_of(index), info)
    return None


def opens(sealed: bytes, openers: Iterable[Opener]) -> bool:
    """Whether these keys, or the values in the batch's header, reveal `SECRET`."""
    parts = envelope.parse(sealed)
    bound = derivation.binding(parts.header_bytes, parts.wraps)
    for guess in filter(None, (session_key(sealed, openers), parts.header.commitment, bytes(32))):
        for key in (derivation.derive(guess).body, guess):
            with suppress(InvalidTag):
                return shows(AESGCM(key).decrypt(derivation.BODY_NONCE, parts.body, bound))
    return shows(sealed)


# --- forging --------------------------------------------------------------------------------------


def key_of(identity: Identity) -> ReceiverKey:
    """A client's public key, which everybody can have."""
    key = identity.current_key
    return ReceiverKey(identity.name, key.key_id, key.suite, key.public_key)


def batch(sender: str, signer: Signer, *to: ReceiverKey, text: str = SECRET, **options) -> bytes:
    """Make a batch that names `sender` as its sender, whoever signs it."""
    return seal(
        [OutgoingMessage(text.encode(), sent_ms=now_ms())],
        sender=sender,
        signer=signer,
        receivers=to,
        **{
            "exchange": "",
            "routing_key": "",
            "batch_id": ids.new_batch_id(now_ms()),
            "created_ms": now_ms(),
            **options,
        },
    )


def altered(
    sealed: bytes, *, wraps: bytes | None = None, body: bytes | None = None, **header: object
) -> bytes:
    """Return the batch with changed parts or header fields, and its old signature."""
    parts = envelope.parse(sealed)
    header_bytes = envelope.encode_header(msgspec.structs.replace(parts.header, **header))
    return envelope.build(
        header_bytes, wraps or parts.wraps, body or parts.body, parts.chain, parts.signature
    )


def flipped(data: bytes | memoryview, at: int) -> bytes:
    """The data with one bit changed."""
    changed = bytearray(data)
    changed[at] ^= 1
    return bytes(changed)


def key_record(client: str, signer: Signer) -> bytes:
    """Forge a record that gives `client` an adversary's key, and is newer than any genuine one."""
    suite = Suite.X25519
    return key_records.make(
        signer,
        client=client,
        suite=suite,
        public_key=keys.public_bytes(suite, keys.generate(suite)),
        version=now_ms() + 60_000,
        not_before_ms=now_ms(),
        not_after_ms=now_ms() + 3_600_000,
    )


def signed_anew(record: GroupRecord, signer: Signer, **changes: object) -> bytes:
    """Return the next version of a group's record with these changes, signed by any signer."""
    fields = {name: getattr(record, name) for name in GroupRecord.__struct_fields__}
    fields |= {"version": record.version + 1, "certificate_sha256": signer.certificate_sha256}
    return group_records.make(signer, GroupRecord(**fields | changes))


# --- with the broker's help -----------------------------------------------------------------------


async def intercept(broker: Broker, sender: Client, *to: str, **options) -> bytes:
    """Return the batch in which `sender` sends `SECRET`. Its receivers never get it."""
    seen: list[bytes] = []
    publish = broker.engine.publish

    def tapped(request: PublishRequest):
        seen.append(bytes(request.sealed))
        return publish(request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(broker.engine, "publish", tapped)
        await sender.sender(to, **options).send(SECRET)
    for queue in to:
        await broker.engine.purge(queue)
    (sealed,) = seen
    return sealed


async def enqueue(broker: Broker, queue: str, sealed: bytes) -> None:
    """Make the broker put any batch into any queue, even an expired batch or a duplicate."""
    header = msgspec.structs.replace(
        envelope.read_header(sealed),
        exchange="",
        routing_key=queue,
        batch_id=ids.new_batch_id(now_ms()),
        expires_ms=0,
    )
    await broker.engine.publish(PublishRequest(header.sender, header, sealed))


async def deliver(broker: Broker, receiver: Client, sealed: bytes) -> list[tuple[str, str]] | str:
    """Make the broker deliver a batch to a client, and return the result of `received`."""
    await enqueue(broker, receiver.name, sealed)
    return await received(broker, receiver)


async def received(
    broker: Broker, receiver: Client, queue: str | None = None
) -> list[tuple[str, str]] | str:
    """Return the senders and texts that the application gets from the next batch. If the client
    refuses the batch, return the error code."""
    queue = queue or receiver.name
    dead = f"dead.{queue}"
    async with asyncio.timeout(TIMEOUT):
        while not (messages := await receiver.fetch(queue)):
            if broker.engine.queue(dead) and (found := await broker.engine.peek(dead, batches=1)):
                await broker.engine.purge(dead)
                return found[0].dead.reason
            await asyncio.sleep(0.01)
    for message in messages:
        message.ack()
    return [(message.sender, message.text) for message in messages]


async def refusal_of(broker: Broker, sender: Client, to: str, record: bytes) -> type[Exception]:
    """Make the broker serve `record` as the record of `to`. Return why `sender` sends nothing."""

    async def get(_name: str) -> bytes:
        return record

    before = broker.counter("publishes")
    sender._key_cache.discard(to)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(CipherMQError) as caught:
        patch.setattr(broker.server.context.keys, "get", get)
        await sender.sender(to).send(SECRET)
    assert broker.counter("publishes") == before
    return caught.type


# --- without it -----------------------------------------------------------------------------------


class RawConnection:
    """A connection on which a test sends any frame."""

    def __init__(self) -> None:
        self.frames: asyncio.Queue[object] = asyncio.Queue()

    async def ask(self, frame: frames.Frame) -> object:
        """Send a frame, and return the broker's next one."""
        self.transport.send(frame)
        async with asyncio.timeout(TIMEOUT):
            while isinstance(answer := await self.frames.get(), frames.Hello):
                pass
        return answer


@asynccontextmanager
async def raw(url: str, context: ssl.SSLContext, **hello) -> AsyncIterator[RawConnection]:
    """Connect with any TLS context, and say HELLO."""
    connection = RawConnection()
    connection.transport = await dial(
        url,
        context,
        hello=frames.Hello(**hello),
        on_frame=connection.frames.put_nowait,
        on_lost=connection.frames.put_nowait,
        on_writable=lambda: None,
        server_name=None,
        options=LinkOptions(),
    )
    try:
        yield connection
    finally:
        connection.transport.close("")
        await connection.transport.wait_closed()


async def publish(broker: Broker, identity: Identity, sealed: bytes) -> str:
    """Publish any batch on a connection of `identity`. Returns "confirmed", or the error's code."""
    async with raw(broker.url, identity.ssl_context()) as connection:
        answer = await connection.ask(frames.PublishFrame(1, True, sealed))
    return "confirmed" if isinstance(answer, frames.ConfirmFrame) else answer.code


async def command(*words: object) -> int:
    """The exit status of a ``ciphermq`` command that runs in this process."""
    return await asyncio.to_thread(run, list(map(str, words)))


async def command_process(*words: object) -> tuple[int, str]:
    """Run a ``ciphermq`` process, and return its status and output. It shares neither a token login
    nor a terminal with the test."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "ciphermq", *map(str, words)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,  # no terminal, so no prompt
    )
    output, _ = await process.communicate()
    return await process.wait(), output.decode()


def add_with_token(deployment: Deployment, name: str, hsm: SoftHsm) -> Path:
    """One more client, whose sealing key and certificate key are on the token."""
    url, server_name = deployment.made.broker()
    enrol.create(
        deployment.identity(name),
        name=name,
        url=url,
        server_name=server_name,
        authority=deployment.authority,
        now_ms=now_ms(),
        cost=CHEAP,
        plan=TokenPlan(token=hsm.token(), signing=True),
    )
    return deployment.identity(name)


def signer_of(certificate: Path, key: Path) -> Signer:
    """Sign with any certificate's key."""
    der = x509.load_pem_x509_certificate(certificate.read_bytes()).public_bytes(Encoding.DER)
    return FileSigner(load_pem_private_key(key.read_bytes(), None), (der,))


class Impostor:
    """Presents the public certificate of `victim`, and signs with the key of `signer`."""

    blocking = False

    def __init__(self, victim: Signer, signer: Signer) -> None:
        self.chain, self.certificate_sha256 = victim.chain, victim.certificate_sha256
        self.sign = signer.sign

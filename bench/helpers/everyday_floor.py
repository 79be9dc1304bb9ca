"""The least that a sealed message can cost in Python: the floor of `python -m bench everyday`.

The clients seal and open each message with CipherMQ's own functions. A relay with blocking sockets
writes it, syncs it, confirms it and passes it on, under TLS. There are no queues, acks, timeouts,
access rules or logs, and messages never share a batch or a sync.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from bench.helpers import pairs
from bench.helpers.everyday_clients import Note, SendingClient
from ciphermq._common import system
from ciphermq._common.clock import now_ms
from ciphermq.crypto.sealing.open import verify_batch
from ciphermq.crypto.sealing.seal import BatchSealer, ReceiverKey
from ciphermq.deployment import Deployment
from ciphermq.identity.identity import Identity
from ciphermq.protocol import ids
from ciphermq.protocol.body import Body

_HEAD: Final = struct.Struct(">H??")
"""A frame's head: the length of its batch, whether it is stored, whether it wants a reply."""
_CONFIRM: Final = _HEAD.pack(0, False, False)


def relay(pipe: Connection, port: int, certificate: Path, file: Path) -> None:
    """Be the relay between the first two clients that connect."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with socket.create_server(("127.0.0.1", port)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pipe.send("ready")
        one, other = (context.wrap_socket(listener.accept()[0], server_side=True) for _ in range(2))
    log = os.open(file, os.O_WRONLY | os.O_CREAT)
    while True:
        for source in select.select([one, other], [], [])[0]:
            # Each frame is one TLS record, and one call reads one record.
            if not (frame := source.recv(pairs.BLOCK)):
                return
            if _HEAD.unpack_from(frame)[1]:
                os.write(log, frame)
                system.sync_data(log)
                source.sendall(_CONFIRM)
            (other if source is one else one).sendall(frame)


class _End:
    """A client of the relay."""

    def __init__(
        self,
        own: Identity,
        peer: Identity,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        key = peer.current_key
        receivers = [ReceiverKey(peer.name, key.key_id, key.suite, key.public_key)]
        self._sealer = BatchSealer(
            sender=own.name, signer=own.signer, receivers=receivers, exchange="", routing_key=""
        )
        self._own, self._reader, self._writer = own, reader, writer

    def write(self, payload: bytes, *, durable: bool, request: bool = False) -> None:
        now = now_ms()
        body = Body.of_payloads([payload], now)
        sealed = self._sealer.seal(body, batch_id=ids.new_batch_id(now), created_ms=now)
        self._writer.write(_HEAD.pack(len(sealed), durable, request) + sealed)
        self._sealer.encapsulate_ahead()

    async def read(self) -> tuple[bytes, bool, bool]:
        """The next frame's payload, empty for a confirm, and the two flags of its head."""
        size, durable, request = _HEAD.unpack(await self._reader.readexactly(_HEAD.size))
        if not size:
            return b"", durable, request
        own, sealed = self._own, await self._reader.readexactly(size)
        batch = verify_batch(sealed, receiver=own.name, verifier=own.verifier, now_ms=now_ms())
        opened = batch.open(batch.unwrap(own.keyring))
        return opened.messages.payload(0), durable, request

    def close(self) -> None:
        self._writer.close()


@dataclass(frozen=True)
class FloorAddress:
    """The relay's port, and a deployment with the identities alice and bob."""

    port: int
    home: Path

    async def _connect(self, *names: str) -> _End:
        own, peer = (Identity.load(Deployment(self.home).identity(name)) for name in names)
        streams = await asyncio.open_connection("127.0.0.1", self.port, ssl=pairs.context())
        return _End(own, peer, *streams)

    @asynccontextmanager
    async def sending(self) -> AsyncIterator[SendingClient]:
        with closing(await self._connect("alice", "bob")) as end:
            confirms = asyncio.Lock()

            async def send(payload: bytes) -> None:
                end.write(payload, durable=True)
                async with confirms:
                    await end.read()

            async def request(payload: bytes, *, durable: bool) -> None:
                end.write(payload, durable=durable, request=True)
                while not (await end.read())[0]:
                    pass

            yield SendingClient(send, request, {True, False})

    @asynccontextmanager
    async def receiving(self, note: Note) -> AsyncIterator[None]:
        async def run() -> None:
            while True:
                payload, durable, request = await end.read()
                if payload:
                    note(payload)
                if request:
                    end.write(payload, durable=durable)

        with closing(await self._connect("bob", "alice")) as end:
            running = asyncio.create_task(run())
            yield
            running.cancel()

    def celery(self) -> None:
        return None

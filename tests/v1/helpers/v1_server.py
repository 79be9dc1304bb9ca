"""A server in a thread of the test, from a configuration file, and helpers for 1.x's clients."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from unittest import mock

from ciphermq.client.sync.loop import running_loop
from ciphermq.server.assembly import assemble
from ciphermq.server.server import Server
from ciphermq.server.settings import load_server_settings
from support.queues.v1_clients import Receiver
from support.waiting import until_async

_OVERRIDES = {
    "CIPHERMQ_HTTP__ADDRESS": "",
    "CIPHERMQ_SERVER__DRAIN_SECONDS": "0",
    "CIPHERMQ_SERVER__MAX_CONNECTIONS": "512",  # or it would raise the limit of open files
    "CIPHERMQ_STORAGE__RESERVE_MB": "0",
}


@contextmanager
def threaded_server(config: Path, **environment: str) -> Iterator[None]:
    """Run the server of `config` during the block. That saves the start of a process."""
    with mock.patch.dict(os.environ, _OVERRIDES | environment):
        settings = load_server_settings(config)

    async def start() -> Server:
        server = assemble(settings, logs=None, config=None)
        await server.start()
        return server

    with ExitStack() as stack:
        loop = running_loop()
        stack.callback(loop.stop)
        server = loop.run(start())
        stack.callback(lambda: loop.run(server.stop()))
        yield


def write_config(directory: Path, port: int, sections: str = "") -> Path:
    """Write a configuration of 1.x for the certificates in ``directory/certs``."""
    config = directory / "config.toml"
    config.write_text(f"""
[server]
address = "127.0.0.1:{port}"
connection_type = "tls"

[tls]
cert_path = "certs/server.crt"
key_path = "certs/server.key"
ca_cert_path = "certs/ca.crt"

[encryption]
algorithm = "x25519_chacha20_poly1305"
aes_key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
{sections}""")
    return config


@asynccontextmanager
async def receiving(receiver: Receiver) -> AsyncIterator[None]:
    """Run `receiver` during the block, which begins when it has subscribed."""
    task = asyncio.create_task(receiver.run())
    try:
        await until_async(lambda: task.done() or "Subscribed to queue" in receiver.heard)
        assert not task.done(), task.exception()
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert task.cancelled(), task.exception()


def confirmed_acks(receiver: Receiver) -> list[str]:
    return [line for line in receiver.heard if line.startswith("ACK_CONFIRMED ")]

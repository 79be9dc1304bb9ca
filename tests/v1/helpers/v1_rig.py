"""A real broker, and clients that speak the 1.x protocol line by line."""

from __future__ import annotations

import asyncio
import json
import ssl
from typing import Any

from support.queues.server_rig import Rig
from support.queues.v1_clients import TLS_1_3, Lines, Place, connect
from support.waiting import TIMEOUT


class Peer:
    """A 1.x client that sends the lines that a test gives it."""

    def __init__(self, lines: Lines) -> None:
        self.lines = lines

    def say(self, *lines: str) -> None:
        self.lines.write(*lines)

    async def hear(self) -> str:
        async with asyncio.timeout(TIMEOUT):
            return await self.lines.hear()

    async def ask(self, line: str) -> str:
        self.say(line)
        return await self.hear()

    async def set_up(self, queue: str = "q") -> None:
        for line in (f"declare_queue {queue}", "declare_exchange x", f"bind {queue} x k"):
            await self.ask(line)

    async def publish(self, message_id: str, **others: Any) -> str:
        return await self.ask(f"publish x k {message(message_id, **others)}")

    async def message(self) -> str:
        """The id of the message that comes next."""
        line = await self.hear()
        assert line.startswith("Message: "), line
        _, message_id, text = line.split(" ", 2)
        assert json.loads(text)["message_id"] == message_id
        return message_id

    async def silent(self) -> bool:
        """Send a new command, and return whether nothing arrives before its reply."""
        return await self.ask("ping") == "Unknown command"


def message(message_id: str, **others: Any) -> str:
    members = {
        "message_id": message_id,
        "receiver_client_id": "bob",
        "enc_session_key": "AAAA",
        "nonce": "BBBB",
        "ciphertext": "CCCC",
    }
    return json.dumps(members | others)


class V1Rig:
    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.broker = rig.broker
        self.open: list[Lines] = []

    def place(self, name: str, tls: ssl.TLSVersion = TLS_1_3) -> Place:
        home = self.rig.deployment.identity(name)
        files = (home / "ca.crt", home / "cert.pem", home / "key.pem")
        return Place(self.broker.port, *files, tls=tls)

    async def peer(self, name: str = "alice", tls: ssl.TLSVersion = TLS_1_3) -> Peer:
        lines = await connect(self.place(name, tls))
        self.open.append(lines)
        return Peer(lines)

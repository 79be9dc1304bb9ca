"""The files of `ciphermq ca make` and `ciphermq keys make` are enough for a deployment of 1.x."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.testing.processes import free_port
from ciphermq.v1.keys import V1Key
from support.queues.v1_clients import TLS_1_2, TLS_1_3, Binding, Place, Receiver, Sender
from support.waiting import until_async
from v1.helpers.v1_server import receiving, threaded_server, write_config

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]
BINDING = Binding("receiver_1_queue", "CipherMQ_exchange", "receiver_1_key")


async def test_a_deployment_made_by_the_tools_delivers_messages(
    tmp_path: Path, capsys: Capture
) -> None:
    certs, keys = tmp_path / "certs", tmp_path / "keys"
    assert run(["ca", "make", "--out", str(certs), "sender_1", "receiver_1"]) == 0
    assert run(["keys", "make", "--out", str(keys)]) == 0
    port = free_port()
    with threaded_server(write_config(tmp_path, port)):

        def place(name: str) -> Place:
            client = certs / "clients" / name
            tls = TLS_1_2 if name == "sender_1" else TLS_1_3
            return Place(
                port, certs / "ca.crt", client / "client.crt", client / "client.key", tls=tls
            )

        private = V1Key.load(keys / "receiver_private.key")._private
        receiver = Receiver(place("receiver_1"), "receiver_1", BINDING, private)
        async with receiving(receiver):
            sender = Sender(place("sender_1"), "sender_1", "receiver_1", BINDING)
            await sender.run(["one", "two"])
            await until_async(lambda: len(receiver.received) == 2)
            assert [text for _, text in receiver.received] == ["one", "two"]
            await asyncio.to_thread(administer, tmp_path, port, receiver.received[0][0], capsys)


def administer(directory: Path, port: int, message_id: str, capsys: Capture) -> None:
    """Adopt the CA, as an operator of 1.x does, and run an administrator's commands."""
    ca = [str(directory / "certs" / name) for name in ("ca.crt", "ca.key")]
    home = ["--home", str(directory / "home")]
    open_keys = ["--no-passphrase", *home]
    assert run(["ca", "adopt", *ca, *open_keys]) == 0
    assert run(["ca", "adopt", *ca, *open_keys]) == 2
    url = f"cmq://localhost:{port}"
    assert run(["identity", "add", "admin", "--url", url, *open_keys]) == 0
    capsys.readouterr()
    assert run(["trace", message_id, "--json", *home]) == 0
    assert json.loads(capsys.readouterr().out)["client"] == "sender_1"
    assert run(["purge", BINDING.queue, "--yes", *home]) == 0

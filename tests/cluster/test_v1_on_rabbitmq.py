"""A client of 1.x at two real servers on one RabbitMQ, of which one is killed."""

from __future__ import annotations

import asyncio
import base64
import json

import pytest

from cluster.helpers.cluster_servers import Servers
from support.queues.v1_clients import Lines, Place, connect
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.needs("v1"), pytest.mark.extended]

ONE_X = {
    "CIPHERMQ_ONE_X__ENABLED": "true",
    "CIPHERMQ_ENCRYPTION__AES_KEY": base64.b64encode(bytes(32)).decode(),
}


def publish(message_id: str, content: str = "AAAA") -> str:
    members = dict.fromkeys(("enc_session_key", "nonce", "ciphertext"), content)
    text = json.dumps({"message_id": message_id, "receiver_client_id": "alice", **members})
    return f"publish x k {text}"


async def client(servers: Servers, number: int, name: str = "alice") -> Lines:
    home = servers.stage.deployment.identity(name)
    files = (home / "ca.crt", home / "cert.pem", home / "key.pem")
    return await connect(Place(servers.ports[number], *files))


@pytest.mark.parametrize("servers", [ONE_X], indirect=True, ids=["one_x"])
async def test_deduplication_and_acks_hold_at_the_other_server(servers: Servers) -> None:
    async with asyncio.timeout(TIMEOUT):
        lines = await client(servers, 0)
        for command in "declare_queue q", "declare_exchange x", "bind q x k":
            assert "rror" not in await lines.ask(command)
        for number in range(4):
            assert await lines.ask(publish(f"m-{number}")) == f"ACK m-{number}"
        assert await lines.ask("consume q") == "Subscribed to queue"
        came = [(await lines.hear()).split()[1] for _ in range(4)]
        assert came == [f"m-{number}" for number in range(4)]
        for number in range(2):
            assert await lines.ask(f"ack m-{number}") == f"ACK_CONFIRMED m-{number}"
        servers.running[0].kill()
        lines = await client(servers, 1)
        for number in range(4):
            assert await lines.ask(publish(f"m-{number}")) == f"ACK m-{number}"
        assert await lines.ask(publish("m-4")) == "ACK m-4"
        assert await lines.ask("consume q") == "Subscribed to queue"
        came = [(await lines.hear()).split()[1] for _ in range(3)]
        assert came == ["m-2", "m-3", "m-4"]


@pytest.mark.parametrize(
    "servers", [ONE_X | {"CIPHERMQ_ACCESS__ALLOW_ALL": "true"}], indirect=True, ids=["one_x"]
)
async def test_one_ack_settles_one_of_two_messages_with_the_same_id(servers: Servers) -> None:
    async with asyncio.timeout(TIMEOUT):
        alice, bob = await client(servers, 0), await client(servers, 0, "bob")
        for command in "declare_queue q", "declare_exchange x", "bind q x k":
            assert "rror" not in await alice.ask(command)
        replies = await asyncio.gather(alice.ask(publish("m")), bob.ask(publish("m", "BBBB")))
        assert replies == ["ACK m", "ACK m"]
        assert await alice.ask("consume q") == "Subscribed to queue"
        _, second = await alice.hear(), await alice.hear()
        assert await alice.ask("ack m") == "ACK_CONFIRMED m"
        await alice.close()
        assert await bob.ask("consume q") == "Subscribed to queue"
        assert await bob.hear() == second
        await bob.close()


FILE_OF_1_X = ONE_X | {"CIPHERMQ_SERVER__CONNECTION_TYPE": "tls"}


@pytest.mark.parametrize("servers", [FILE_OF_1_X], indirect=True, ids=["one_x"])
async def test_a_senders_queue_passes_to_its_receiver_at_every_server(servers: Servers) -> None:
    async with asyncio.timeout(TIMEOUT):
        sender, elsewhere = await client(servers, 0, "bob"), await client(servers, 1, "bob")
        for command in "declare_queue q", "declare_exchange x", "bind q x k":
            assert "rror" not in await elsewhere.ask(command)
            assert "rror" not in await sender.ask(command)
        assert await sender.ask(publish("m-0")) == "ACK m-0"
        assert await elsewhere.ask(publish("m-1")) == "ACK m-1"
        for lines in sender, elsewhere:
            assert (await lines.ask("fetch q")).startswith("Error: 'bob' may not consume")
        alice = await client(servers, 1)
        assert await alice.ask("consume q") == "Subscribed to queue"
        assert [(await alice.hear()).split()[1] for _ in range(2)] == ["m-0", "m-1"]

"""The administrator of a cluster's RabbitMQ takes messages out of its queues, and puts any in."""

from __future__ import annotations

import asyncio
import base64
import json
from typing import Any

import pytest

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.cluster.engine.messages import HEADER
from ciphermq.errors import BadSignature, UntrustedSender
from ciphermq.protocol import envelope, ids
from cluster.adversaries.honest_server import Cluster
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    altered,
    batch,
    flipped,
    key_of,
    keys_in,
    opens,
    received,
    shows,
)
from support.security.sealing import MemoryAuthority

pytestmark = pytest.mark.extended


@pytest.fixture
async def taken(cluster: Cluster, bob: Client) -> dict[str, Any]:
    """Alice's message for Bob, as RabbitMQ's management API gives it out."""
    async with cluster.client("alice") as alice:
        await alice.sender("bob").send(SECRET, headers={"note": SECRET})
    get = {"count": 1, "ackmode": "ack_requeue_false", "encoding": "base64"}
    path = f"queues/{cluster.vhost.quoted}/bob/get"
    (message,) = await asyncio.to_thread(cluster.vhost.node.api, "POST", path, get)
    return message


async def put_back(
    cluster: Cluster, bob: Client, taken: dict[str, Any], sealed: bytes
) -> list[tuple[str, str]] | str:
    """Publish the message again with another body. Returns what Bob makes of it."""
    headers = {k: v for k, v in taken["properties"]["headers"].items() if not k.startswith("x-")}
    # Under its old id the server would drop it as a duplicate.
    state = json.loads(headers[HEADER]) | {"id": ids.new_batch_id(now_ms()).hex()}
    message = {
        "routing_key": "bob",
        "properties": {"headers": headers | {HEADER: json.dumps(state)}},
        "payload": base64.b64encode(sealed).decode(),
        "payload_encoding": "base64",
    }
    path = f"exchanges/{cluster.vhost.quoted}/amq.default/publish"
    assert (await asyncio.to_thread(cluster.vhost.node.api, "POST", path, message))["routed"]
    return await received(cluster, bob)


def test_cant_read_a_message(cluster: Cluster, bob: Client, taken: dict[str, Any]) -> None:
    sealed = base64.b64decode(taken["payload"])
    assert not shows(json.dumps(taken).encode())
    assert not opens(sealed, keys_in(cluster.deployment.server_dir))
    assert opens(sealed, keys_in(bob.identity.path))


async def test_cant_forge_a_message(cluster: Cluster, bob: Client, taken: dict[str, Any]) -> None:
    alice, to = cluster.deployment.load("alice").signer, key_of(bob.identity)
    own = MemoryAuthority(now_ms() - 60_000).party("alice").signer
    for signer, outcome in (
        (own, UntrustedSender.code),
        (Impostor(alice, own), BadSignature.code),
        (alice, FROM_ALICE),
    ):
        assert await put_back(cluster, bob, taken, batch("alice", signer, to)) == outcome


async def test_cant_change_a_message(cluster: Cluster, bob: Client, taken: dict[str, Any]) -> None:
    sealed = base64.b64decode(taken["payload"])
    for changed, outcome in (
        (altered(sealed, body=flipped(envelope.parse(sealed).body, -20)), BadSignature.code),
        (altered(sealed, routing_key="refunds"), BadSignature.code),
        (sealed, FROM_ALICE),
    ):
        assert await put_back(cluster, bob, taken, changed) == outcome

"""Who may write and read the chunks of a payload, frame by frame."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ciphermq import errors
from ciphermq.protocol import payload as naming
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.envelope import read_header
from ciphermq.server.settings import AccessSection
from ciphermq.server.settings.values import Address
from support.queues.server_rig import Client, Rig, batch, http_client, now_ms

pytestmark = pytest.mark.extended

PAYLOAD = naming.new_id()
CHUNKS = naming.queue_of("alice", PAYLOAD)


def part(number: int, to: str = CHUNKS, sender: str = "alice") -> bytes:
    """A chunk; with number 0, the manifest."""
    return batch(sender, to=to, batch_id=naming.batch_id(PAYLOAD, number, now_ms()))


async def with_manifest(rig: Rig, closed: bool) -> Client:
    """Alice, who has sent two chunks, and their manifest to bob."""
    alice = await rig.registered("alice")
    await rig.registered("bob")
    await alice.ask(frames.Declare, queue={"name": CHUNKS})
    for number in (1, 2):
        assert await alice.send(part(number)) == ""
    assert await alice.send(part(0, "" if not closed else "shared")) == ""
    return alice


async def test_only_the_connection_with_the_manifest_reads_chunks(rig: Rig) -> None:
    alice = await with_manifest(rig, closed=False)
    bob, other = rig.clients[1], await rig.client("bob")
    assert bob.link.hello is not None
    assert bob.link.hello.guarantees["payloads"]
    assert bob.link.hello.max_payload == 1 << 40
    await bob.ask(frames.Consume, queue="bob", credit=10)
    await bob.until(lambda: bob.deliveries)
    tag = bob.deliveries[0].tag
    chunks = [await bob.ask(frames.ReadPiece, tag=tag, piece=number) for number in (1, 2)]
    ids = [int.from_bytes(read_header(each).batch_id, "big") for each in chunks]
    assert [naming.number_of(PAYLOAD, each) for each in ids] == [1, 2]
    with pytest.raises(errors.NotFound, match=r"\b2\b.*\b3\b"):
        await bob.ask(frames.ReadPiece, tag=tag, piece=3)
    for client in (alice, other):
        with pytest.raises(errors.AccessRefused, match="delivery"):
            await client.ask(frames.ReadPiece, tag=tag, piece=1)
    await bob.acked(bob.ack(tag))
    with pytest.raises(errors.AccessRefused):
        await bob.ask(frames.ReadPiece, tag=tag, piece=1)
    await rig.broker.until(lambda broker: broker.engine.queue(CHUNKS) is None)


async def test_operators_see_payloads_apart_from_messages(start: Callable[..., Any]) -> None:
    rig: Rig = await start(http={"address": Address("127.0.0.1", 0)})
    await with_manifest(rig, closed=False)
    where = rig.broker.server.web.where
    assert where is not None
    async with http_client(where[1]) as browser:
        overview = (await browser.get("/view/overview")).json()["view"]
        queues = (await browser.get("/view/queues")).json()["view"]["tables"][0]
        metrics = (await browser.get("/metrics")).text
    figures = {each["label"]: each["value"] for each in overview["figures"]}
    assert (figures["messages ready"], figures["queues"]) == (1, 2)
    assert figures["large payloads"] == 2 * len(part(1))
    assert {row[0] for row in queues["rows"]} == {"alice", "bob"}
    assert f"ciphermq_payload_bytes {2 * len(part(1))}" in metrics


async def test_only_its_sender_can_add_chunks_to_a_payload(rig: Rig) -> None:
    alice, mallory = await rig.registered("alice"), await rig.client("carol")
    with pytest.raises(errors.AccessRefused, match="declare"):
        await mallory.ask(frames.Declare, queue={"name": CHUNKS})
    with pytest.raises(errors.BadRequest, match="properties"):
        await alice.ask(frames.Declare, queue={"name": CHUNKS, "ttl_ms": 5})
    await alice.ask(frames.Declare, queue={"name": CHUNKS})
    await alice.ask(frames.Declare, exchange={"name": "news"})
    assert await mallory.send(part(1, sender="carol")) == "access-refused"
    assert await alice.send(part(1)) == ""
    for kind, members in (
        (frames.Consume, {"queue": CHUNKS}),
        (frames.Fetch, {"queue": CHUNKS}),
        (frames.Purge, {"queue": CHUNKS}),
        (frames.Bind, {"queue": CHUNKS, "exchange": "news"}),
    ):
        with pytest.raises(errors.AccessRefused, match="nobody"):
            await alice.ask(kind, **members)
    assert await alice.ask(frames.Delete, queue=CHUNKS) == 1


async def test_a_publish_rule_allows_large_payloads(
    start: Callable[..., Any],
) -> None:
    rule = {"clients": ["alice"], "actions": ["publish"], "objects": ["queue:shared"]}
    access = AccessSection.model_validate({"default_exchange": "closed", "rules": [rule]})
    rig: Rig = await start(access={"default_exchange": "closed", "rules": access.rules})
    bob = await rig.registered("bob")
    await bob.ask(frames.Declare, queue={"name": "shared"})
    await with_manifest(rig, closed=True)
    assert rig.broker.queue("shared") == (1, 0)

"""No client sends its dead letters into another client's queue without a rule that says so."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ciphermq.errors import AccessRefused, NotFound
from ciphermq.protocol import payload
from ciphermq.protocol.cmq2.frames import (
    Bind,
    CheckAccess,
    Declare,
    Delete,
    Fetch,
    Nack,
    Peek,
    Redrive,
)
from ciphermq.server.settings import AccessRule, AccessSection
from support.queues.server_rig import Client, Rig, batch

pytestmark = pytest.mark.extended

Start = Callable[..., Any]
STRICT = {"foreign_dead_letters": "refuse"}
TO_REFUNDS = {"name": "stats", "dead_letter_exchange": "", "dead_letter_key": "refunds"}


def rule(*actions: str, on: str = "queue:refunds") -> AccessRule:
    return AccessRule(clients=("carol",), actions=actions, objects=(on,))


def use(rig: Rig, **section: Any) -> None:
    rig.broker.server.context.access.use(AccessSection(**section))


def waiting(rig: Rig, *queues: str) -> list[int]:
    return [max(0, rig.broker.queue(name)[0]) for name in queues]


async def reject(client: Client, queue: str = "stats", **route: str) -> None:
    """Have a message in the queue, and make it a dead letter."""
    assert not await client.send(batch(client.name, **(route or {"to": queue})))
    assert await client.ask(Fetch, queue=queue) == 1
    await client.ask(Nack, tag=client.deliveries[-1].tag, requeue=False)


@pytest.fixture
async def strict(start: Start) -> tuple[Rig, Client, Client]:
    rig: Rig = await start(access=STRICT)
    return rig, await rig.registered("bob"), await rig.client("carol")


@pytest.mark.parametrize("key", ["refunds", "bob", "dead.refunds"])
async def test_dead_letters_do_not_reach_a_foreign_queue_that_is_declared_later(
    strict: tuple[Rig, Client, Client], key: str
) -> None:
    rig, bob, carol = strict
    await carol.ask(Declare, queue={**TO_REFUNDS, "dead_letter_key": key})
    await bob.ask(Declare, queue={"name": "refunds"})
    await reject(bob, "refunds")
    before = waiting(rig, key)
    await reject(carol)
    assert waiting(rig, key, "dead.stats") == [*before, 1]


async def test_a_routing_key_leads_no_dead_letter_into_a_foreign_queue(
    strict: tuple[Rig, Client, Client],
) -> None:
    rig, bob, carol = strict
    await bob.ask(Declare, queue={"name": "refunds"})
    await carol.ask(Declare, queue={"name": "stats", "dead_letter_exchange": ""})
    await carol.ask(Declare, exchange={"name": "orders", "type": "fanout"})
    await carol.ask(Bind, exchange="orders", queue="stats")
    await reject(carol, exchange="orders", to="refunds")
    assert waiting(rig, "refunds", "dead.stats") == [0, 1]


async def test_a_later_binding_leads_no_dead_letter_into_a_foreign_queue(
    strict: tuple[Rig, Client, Client],
) -> None:
    rig, bob, carol = strict
    await bob.ask(Declare, queue={"name": "refunds"})
    await carol.ask(Declare, exchange={"name": "failed", "type": "fanout"})
    await carol.ask(Declare, queue={"name": "stats", "dead_letter_exchange": "failed"})
    await carol.ask(Declare, queue={"name": "hers"})
    admin = await rig.client("admin")
    for queue in ("refunds", "hers"):
        await admin.ask(Bind, exchange="failed", queue=queue)
    await reject(carol)
    assert waiting(rig, "refunds", "hers", "dead.stats") == [0, 1, 0]


async def test_a_redrive_to_a_queue_with_a_new_owner_is_refused(
    strict: tuple[Rig, Client, Client],
) -> None:
    rig, bob, carol = strict
    await carol.ask(Declare, queue={"name": "hers"})
    await carol.ask(Declare, queue={**TO_REFUNDS, "name": "refunds", "dead_letter_key": "hers"})
    await reject(carol, "refunds")
    await carol.ask(Delete, queue="refunds")
    await bob.ask(Declare, queue={"name": "refunds"})
    with pytest.raises(AccessRefused):
        await carol.ask(Redrive, queue="hers")
    assert waiting(rig, "refunds", "hers") == [0, 1]
    use(rig, **STRICT, rules=(rule("dead-letter"),))
    assert await carol.ask(Redrive, queue="hers") == 1


async def test_a_queues_name_cannot_be_taken_while_its_dead_letters_remain(
    strict: tuple[Rig, Client, Client],
) -> None:
    _, bob, carol = strict
    await bob.ask(Declare, queue={"name": "refunds"})
    await reject(bob, "refunds")
    await bob.ask(Delete, queue="refunds")
    with pytest.raises(AccessRefused):
        await carol.ask(Declare, queue={"name": "refunds"})
    await bob.ask(Delete, queue="dead.refunds")
    await carol.ask(Declare, queue={"name": "refunds"})


async def test_only_an_explicit_rule_lets_dead_letters_into_a_foreign_queue(
    strict: tuple[Rig, Client, Client],
) -> None:
    rig, bob, carol = strict
    await bob.ask(Declare, queue={"name": "refunds"})
    await carol.ask(Declare, queue=TO_REFUNDS)
    question = {"client": "carol", "action": "dead-letter", "object": "queue:refunds"}
    use(rig, **STRICT, rules=(rule("publish", "consume", "configure", on="*"),))
    assert not (await carol.ask(CheckAccess, **question))["allowed"]
    await reject(carol)
    assert waiting(rig, "refunds", "dead.stats") == [0, 1]
    use(rig, **STRICT, rules=(rule("dead-letter"),))
    assert (await carol.ask(CheckAccess, **question))["allowed"]
    await reject(carol)  # she still consumes her own queue: this rule takes no rights away
    assert waiting(rig, "refunds", "dead.stats") == [1, 1]
    with pytest.raises(AccessRefused):
        await carol.ask(Fetch, queue="refunds")


async def test_an_administrator_needs_no_rule(strict: tuple[Rig, Client, Client]) -> None:
    rig, bob, _ = strict
    admin = await rig.client("admin")
    await bob.ask(Declare, queue={"name": "refunds"})
    await admin.ask(Declare, queue=TO_REFUNDS)
    await reject(admin)
    assert waiting(rig, "refunds") == [1]


async def test_a_lenient_deployment_is_warned_once_and_can_become_strict(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    rig: Rig = await start(access={"foreign_dead_letters": "warn"})
    bob, carol = await rig.client("bob"), await rig.client("carol")
    await bob.ask(Declare, queue={"name": "refunds"})
    await carol.ask(Declare, queue=TO_REFUNDS)
    await reject(carol)
    await reject(carol)
    assert waiting(rig, "refunds", "dead.stats") == [2, 0]
    assert caplog.text.count("foreign_dead_letters") == 1
    access = rig.broker.settings.access.model_copy(update=STRICT)
    rig.broker.settings = rig.broker.settings.model_copy(update={"access": access})
    await rig.broker.restart()
    carol = await rig.client("carol")
    await carol.ask(Declare, queue=TO_REFUNDS)
    await reject(carol)
    assert waiting(rig, "refunds", "dead.stats") == [2, 1]


async def test_a_dead_letter_is_never_a_chunk_of_a_payload(rig: Rig) -> None:
    carol, chunks = await rig.client("carol"), payload.queue_of("carol", payload.new_id())
    await carol.ask(Declare, queue={"name": chunks})
    await carol.ask(Declare, queue={**TO_REFUNDS, "dead_letter_key": chunks})
    await reject(carol)
    assert waiting(rig, chunks, "dead.stats") == [0, 1]


async def test_only_its_owner_learns_that_a_queue_has_no_dead_letters(rig: Rig) -> None:
    bob, carol = await rig.registered("bob"), await rig.client("carol")
    with pytest.raises(NotFound):
        await bob.ask(Peek, queue="dead.bob")
    with pytest.raises(AccessRefused):
        await carol.ask(Peek, queue="dead.bob")

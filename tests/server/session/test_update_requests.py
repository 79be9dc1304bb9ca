"""UPDATE: who may change what of a queue."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ciphermq.errors import AccessRefused, BadRequest
from ciphermq.protocol.cmq2.frames import Declare, List, Update
from ciphermq.server.settings import AccessRule
from support.queues.server_rig import Rig, batch

pytestmark = pytest.mark.extended


async def test_an_inbox_gets_a_limit_and_loses_it(rig: Rig) -> None:
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    with pytest.raises(AccessRefused):
        await alice.ask(Update, queue="bob", properties={"max_messages": 1})
    await bob.ask(Update, queue="bob", properties={"max_messages": 1})
    await rig.registered("bob")
    (row,) = await bob.ask(List, what="queues")
    assert (row["max_messages"], "declared" in row) == (1, False)
    assert [await alice.send(batch()) for _ in range(2)] == ["", "queue-full"]
    await bob.ask(Update, queue="bob", properties={"max_messages": None})
    assert await alice.send(batch(), restart=True) == ""


BAD_PROPERTIES = [
    {"owner": "bob"},
    {"inbox": True},
    {"declared": None},
    {"max_mesages": 1},
    {"ttl_ms": "5m"},
    {"ttl_ms": -1},
]


async def test_bad_properties_are_refused(rig: Rig) -> None:
    alice = await rig.client("alice")
    await alice.ask(Declare, queue={"name": "q"})
    for properties in BAD_PROPERTIES:
        with pytest.raises(BadRequest):
            await alice.ask(Update, queue="q", properties=properties)
        with pytest.raises(BadRequest):
            await alice.ask(Declare, queue={"name": "p", **properties})


async def test_nobody_routes_dead_letters_with_the_rights_of_another(
    start: Callable[..., Any],
) -> None:
    rule = AccessRule(clients=("carol",), actions=("configure",), objects=("queue:jobs",))
    rig: Rig = await start(access={"rules": (rule,)})
    admin, bob, carol = [await rig.client(name) for name in ("admin", "bob", "carol")]
    await admin.ask(Declare, queue={"name": "jobs"})
    await admin.ask(Declare, exchange={"name": "failed"})
    await bob.ask(Declare, queue={"name": "his"})
    await carol.ask(Update, queue="jobs", properties={"max_tries": 2})
    route = {"dead_letter_exchange": "", "dead_letter_key": "his"}
    with pytest.raises(AccessRefused):
        await carol.ask(Update, queue="jobs", properties=route)
    await admin.ask(Update, queue="jobs", properties=route)
    with pytest.raises(AccessRefused):
        await bob.ask(Update, queue="his", properties={"dead_letter_exchange": "failed"})

"""Suggested rules work as typed, and the log tells of refusals and of rights that are taken."""

from __future__ import annotations

import asyncio
import itertools
import tomllib

import pytest

from ciphermq.errors import AccessRefused
from ciphermq.protocol.cmq2.frames import CheckAccess, Declare, Purge
from ciphermq.server.access import refusal_log
from ciphermq.server.access.narrowing import narrowings
from ciphermq.server.access.policy import BROKER, RIGHTS, Access, Resource, ResourceKind
from ciphermq.server.settings import AccessRule, AccessSection
from ciphermq.server.settings.access_rules import ACTIONS
from support.queues.server_rig import batch
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def rule(actions="consume", objects="queue:jobs", **more):
    return AccessRule(clients=("bob",), actions=(actions,), objects=(objects,), **more)


def typed(suggestion):
    return AccessRule(**tomllib.loads(f"rule = {suggestion}")["rule"])


def questions(number):
    """Every action on resources of bob and of alice, whose queues' names end with `number`."""
    changing = [f"{{}}/{kind}-{number:024x}" for kind in ("replies", "receipts")]
    names = ["jobs", "dead.jobs", *changing, f"dead.{changing[0]}"]
    for (action, kind), owner in itertools.product(RIGHTS, ("alice", "bob")):
        for name in names if kind is ResourceKind.QUEUE else ["{}"]:
            yield (
                action,
                BROKER if kind is BROKER.kind else Resource(kind, name.format(owner), owner),
            )


@pytest.mark.parametrize("rules", [(), (rule(),), (rule(keep_ownership=True),)])
def test_a_suggested_rule_allows_the_refused_action_and_removes_no_right(rules):
    before, tried = Access(AccessSection(rules=rules)), 0
    allowed = [each for each in questions(1) if before.decide("bob", *each)]
    for question, next_time in zip(questions(1), questions(2), strict=True):
        if suggestion := before.explain("bob", *question).rule:
            after = Access(AccessSection(rules=(*rules, typed(suggestion))))
            assert all(after.decide("bob", *each) for each in (question, next_time, *allowed))
            assert not list(narrowings("bob", before, after))
            tried += 1
    assert tried > 50


async def test_the_rule_that_a_check_suggests_passes_that_check(start):
    rig = await start(access={"default_exchange": "closed"})
    alice, admin = await rig.registered("alice"), await rig.client("admin")
    await alice.ask(Declare, queue={"name": "jobs"})
    await alice.ask(Declare, exchange={"name": "news", "type": "topic"})
    questions = [(each, name) for each in ACTIONS for name in ("queue:jobs", "queue:alice")]
    questions += [(each, "exchange:news") for each in ("publish", "consume", "configure")]
    questions += [("administer", "exchange:news"), ("administer", "broker")]
    access = rig.broker.server.context.access
    for action, name in questions:
        question = {"client": "bob", "action": action, "object": name}
        access.use(AccessSection(default_exchange="closed"))
        suggestion = (await admin.ask(CheckAccess, **question))["rule"]
        if (action, name) == ("consume", "queue:alice"):
            assert not suggestion
            continue
        access.use(AccessSection(default_exchange="closed", rules=(typed(suggestion),)))
        assert (await admin.ask(CheckAccess, **question))["allowed"], question


SECTIONS = [
    AccessSection(),
    AccessSection(administrators=("bob",)),
    AccessSection(rules=(rule(),)),
    AccessSection(rules=(rule(keep_ownership=True),)),
    AccessSection(rules=(rule(objects="queue:*", keep_ownership=True),)),
    AccessSection(rules=(rule("administer", "*"),)),
    AccessSection(rules=(rule("dead-letter"),)),
]


def test_every_lost_right_is_reported():
    for before, after in itertools.product(map(Access, SECTIONS), repeat=2):
        loses = any(
            before.decide("bob", *each) and not after.decide("bob", *each) for each in questions(1)
        )
        reported = list(narrowings("bob", before, after))
        assert reported or not loses
        assert not reported or before is not after
        assert not list(narrowings("carol", before, after))


@pytest.mark.parametrize(
    "change", [{"default_exchange": "closed"}, {"foreign_dead_letters": "refuse"}]
)
def test_a_stricter_setting_is_reported_for_all_but_administrators(change):
    lenient = {"foreign_dead_letters": "warn"}
    before, after = Access(AccessSection(**lenient)), Access(AccessSection(**lenient | change))
    assert len(list(narrowings("bob", before, after))) == 1
    assert not list(narrowings("admin", before, after))
    assert not list(narrowings("bob", after, before))


async def test_every_refusal_is_logged_or_counted(start, caplog):
    rig = await start(access={"default_exchange": "closed"})
    alice, bob = await rig.client("alice"), await rig.registered("bob")

    def lines():
        return [each for each in caplog.messages if each.startswith("access refused")]

    for _ in range(5):
        assert await alice.send(batch(to="bob"), restart=True) == "access-refused"
    for client, number in [*((alice, each) for each in range(50)), (bob, 0)]:
        with pytest.raises(AccessRefused):
            await client.ask(Purge, queue=f"queue-{number}")
    assert len(lines()) == refusal_log.MAX_REFUSALS_LOGGED + 1
    assert "may not publish" in lines()[0]
    assert "client=bob" in lines()[-1]
    await rig.broker.stop()
    again, more = lines()[refusal_log.MAX_REFUSALS_LOGGED + 1 :]
    assert "times=4" in again
    assert f"times={51 - refusal_log.MAX_REFUSALS_LOGGED}" in more


async def test_a_refusal_is_logged_again_in_the_next_interval(caplog, monkeypatch):
    monkeypatch.setattr(refusal_log, "REFUSAL_LOG_INTERVAL", 0.0)
    log = refusal_log.RefusalLog()
    for lines in (2, 4):
        for _ in range(3):
            log.note("bob", "the reason")
        async with asyncio.timeout(TIMEOUT):
            while len(caplog.messages) < lines:
                await asyncio.sleep(0)
    assert ["times=2" in each for each in caplog.messages] == [False, True] * 2

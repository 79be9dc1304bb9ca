"""Connected clients learn of revocations and removals by polls, which are cheap without news."""

from __future__ import annotations

import pytest

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.connection import crl_updates
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.peer_keys import key_cache
from ciphermq.errors import KeyRecordRevoked
from ciphermq.protocol.cmq2.frames import CrlGet, KeyGet
from support.queues.broker import running_broker
from support.waiting import until_async

pytestmark = pytest.mark.extended

GROUP = "alice/jobs"


@pytest.fixture
async def broker(deployment):
    async with running_broker(deployment, tls={"reload_seconds": 0.05}) as running:
        yield running


@pytest.fixture(params=[False, True], ids=["new broker", "broker that ignores the members"])
def is_old(request):
    return request.param


@pytest.fixture
def answers(is_old, monkeypatch):
    """The kind, the members and the answer of each request."""
    monkeypatch.setattr(crl_updates, "CRL_POLL", 0.02)
    monkeypatch.setattr(key_cache, "GROUP_KEY_LIFETIME", -1.0)
    send = BrokerConnection.request
    seen = []

    async def request(self, kind, **members):
        ignored = {CrlGet: "only_new", KeyGet: "known"}.get(kind) if is_old else None
        answer = await send(self, kind, **{k: v for k, v in members.items() if k != ignored})
        seen.append((kind, members, answer))
        return answer

    monkeypatch.setattr(BrokerConnection, "request", request)
    return seen


async def next_crl_requests(answers):
    """Return the CRL requests after the next poll, which also ends any fetch in flight."""
    answers.clear()
    await until_async(lambda: sum("only_new" in each[1] for each in answers) > 3)
    return [each for each in answers if each[0] is CrlGet][-3:]


def test_the_intervals_leave_time_within_a_minute():
    # A revoked member's group has a new key once its owner has the CRL.
    assert limits.TRUST_POLL + crl_updates.CRL_POLL + key_cache.GROUP_KEY_LIFETIME < 60


async def test_a_connected_sender_stops_sealing_to_a_revoked_key(answers, is_old, deployment, join):
    alice = await join("alice")
    bob = await join("bob")
    await bob.register_key()
    await alice.sender("bob").send("before")
    await bob.close()
    deployment.revoke("bob")
    await until_async(lambda: alice.identity.verifier.crl_number == 2)
    with pytest.raises(KeyRecordRevoked):
        await alice.sender("bob").send("after")
    assert alice.connections == 1
    for _, members, answer in await next_crl_requests(answers):
        assert members["only_new"]
        assert bool(answer) == is_old


async def test_a_refused_crl_is_fetched_once(answers, deployment, join, caplog):
    alice = await join("alice")
    alice.identity.install_crl(deployment.authority.issue_crl(now_ms=now_ms()).der)
    await next_crl_requests(answers)
    assert all("only_new" in members for _, members, _ in await next_crl_requests(answers))
    assert caplog.text.count("the broker's CRL was not accepted") == 1


async def test_a_sender_gets_a_groups_record_only_when_it_changes(answers, is_old, join):
    alice = await join("alice")
    bob = await join("bob")
    await bob.register_key()
    await alice.groups.create(GROUP, ["bob"])
    first = await bob._key_cache.keys([GROUP])
    answers.clear()
    assert await bob._key_cache.keys([GROUP]) == first
    assert [bool(answer) for kind, _, answer in answers if kind is KeyGet] == [is_old]
    await alice.groups.remove(GROUP, "bob")
    assert await bob._key_cache.keys([GROUP]) != first

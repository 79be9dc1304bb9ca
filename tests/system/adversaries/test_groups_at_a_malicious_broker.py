"""A malicious broker, and `mallory` with it, against Bob's group."""

from __future__ import annotations

import pytest

from ciphermq import Client
from ciphermq._common.clock import now_ms
from ciphermq.errors import (
    KeyRecordExpired,
    KeyRecordForged,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    NotFound,
    Unavailable,
)
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import GroupMember
from support.queues.broker import Broker
from support.queues.retries import without_retries
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    Impostor,
    Join,
    command,
    group_keys,
    intercept,
    opens,
    received,
    refusal_of,
    signed_anew,
    signer_of,
)
from support.security.groups import altered

pytestmark = pytest.mark.extended

GROUP = "bob/jobs"
DAY_MS = 86_400_000


async def test_cant_add_a_member_to_a_group(
    broker: Broker, alice: Client, bob: Client, mallory: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = await bob.groups.create(GROUP)
    keys, tls = broker.server.context.keys, broker.settings.tls
    get, own = keys.get, signer_of(tls.cert_path, tls.key_path)
    # The owner would give such a member the secret with its next record.
    members = (*record.members, GroupMember("mallory", None))
    for forged in (
        altered(await get(GROUP), members=members, version=record.version + 1),
        signed_anew(record, own, members=members),
        signed_anew(record, Impostor(bob.identity.signer, own), members=members),
    ):
        assert await refusal_of(broker, alice, GROUP, forged) is KeyRecordForged

        async def serve(name: str, forged: bytes = forged) -> bytes:
            return forged if name == GROUP else await get(name)

        with monkeypatch.context() as patch, pytest.raises(KeyRecordForged):
            patch.setattr(keys, "get", serve)
            await bob.groups.renew(GROUP)
    assert (await bob.groups.renew(GROUP)).clients == ("bob",)
    assert (await bob.groups.add(GROUP, "mallory")).clients == ("bob", "mallory")


@pytest.mark.parametrize("answer", ["an error", "OK"])
async def test_cant_undo_a_removal(
    broker: Broker,
    alice: Client,
    bob: Client,
    mallory: Client,
    monkeypatch: pytest.MonkeyPatch,
    answer: str,
) -> None:
    first = await bob.groups.create(GROUP, ["mallory"])
    dropped = []

    async def drop(_group: str, record: bytes, *_rest: int) -> bool:
        dropped.append(record)
        if answer != "OK":
            raise Unavailable("says the broker")
        return False

    with monkeypatch.context() as patch:
        without_retries(patch)
        patch.setattr(broker.server.context.keys, "put_group", drop)
        remove = ("groups", "remove", GROUP, "mallory", "--identity", bob.identity.path)
        status = await command(*remove, "--url", broker.url)
    assert (bool(dropped), status == 0) == (True, answer == "OK")
    assert (await alice.groups.show(GROUP)).clients == ("bob", "mallory")
    last = await bob.groups.renew(GROUP)
    assert (await alice.groups.show(GROUP)).clients == ("bob",)
    sealed = await intercept(broker, alice, GROUP)
    assert not opens(sealed, group_keys(mallory, first, last))
    assert opens(sealed, group_keys(bob, last))


async def test_cant_keep_the_present_key_for_a_removed_member(
    broker: Broker, alice: Client, bob: Client, mallory: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice.register_key()
    await bob.groups.create(GROUP, ["alice", "mallory"])
    keys, withheld = broker.server.context.keys, []
    get, put_group = keys.get, keys.put_group

    async def hide_mallory(name: str) -> bytes:
        if name == "mallory":
            raise NotFound("says the broker")
        return await get(name)

    async def withhold(group: str, record: bytes, *rest: int) -> bool:
        parsed = grouprecord.parse(record).record
        if parsed.member("mallory").secret is None:  # the owner signs the secret only after this
            return await put_group(group, record, *rest)
        withheld.append(parsed)
        raise Unavailable("says the broker")

    with monkeypatch.context() as patch:
        patch.setattr(keys, "get", hide_mallory)
        assert (await bob.groups.remove(GROUP, "alice")).member("mallory").secret is None
    with monkeypatch.context() as patch, pytest.raises(Unavailable):
        without_retries(patch)
        patch.setattr(keys, "put_group", withhold)
        await bob.groups.renew(GROUP)
    kept = group_keys(mallory, *withheld)
    assert opens(await intercept(broker, alice, GROUP), kept)
    await bob.groups.remove(GROUP, "mallory")
    await alice.groups.show(GROUP)
    assert not opens(await intercept(broker, alice, GROUP), kept)


async def test_cant_give_out_another_groups_record(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await bob.groups.create(GROUP)
    for owner, name, members in ((bob, "bob/others", ["mallory"]), (mallory, "mallory/jobs", [])):
        await owner.groups.create(name, members)
        other = await broker.server.context.keys.get(name)
        assert await refusal_of(broker, alice, GROUP, other) is KeyRecordSwapped
    await alice.sender(GROUP).send(SECRET)
    assert await received(broker, bob, GROUP) == FROM_ALICE


async def test_cant_give_out_an_old_group_record(
    broker: Broker, join: Join, alice: Client, bob: Client, mallory: Client
) -> None:
    await bob.groups.create(GROUP, ["mallory"])
    old = await broker.server.context.keys.get(GROUP)
    await bob.groups.remove(GROUP, "mallory")
    await alice.sender(GROUP).send(SECRET)
    assert await received(broker, bob, GROUP) == FROM_ALICE
    for sender in (alice, await join("alice"), bob):
        assert await refusal_of(broker, sender, GROUP, old) is KeyRecordRolledBack


async def test_cant_make_an_ended_group_record_count(
    broker: Broker, alice: Client, bob: Client
) -> None:
    record = await bob.groups.create(GROUP)
    past = {"not_before_ms": now_ms() - 2 * DAY_MS, "not_after_ms": now_ms() - DAY_MS}
    ended = signed_anew(record, bob.identity.signer, **past)
    assert await refusal_of(broker, alice, GROUP, ended) is KeyRecordExpired
    extended = altered(ended, not_after_ms=now_ms() + DAY_MS)
    assert await refusal_of(broker, alice, GROUP, extended) is KeyRecordForged
    await alice.sender(GROUP).send(SECRET)
    assert await received(broker, bob, GROUP) == FROM_ALICE

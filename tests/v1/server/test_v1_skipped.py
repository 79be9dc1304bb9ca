"""Receivers of 1.4.0, which throw away what is pushed while they wait for an ack's confirmation."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from ciphermq.v1.server import skipped
from v1.helpers.v1_rig import Peer, V1Rig

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("virtual_time")]

IDS = [f"m-{number}" for number in range(20)]


async def backlog(v1_rig: V1Rig, ids: list[str]) -> Peer:
    """A new client, subscribed to a queue that holds messages of these ids."""
    sender = await v1_rig.peer("alice")
    await sender.set_up()
    for each in ids:
        assert await sender.publish(each) == f"ACK {each}"
    receiver = await v1_rig.peer("bob")
    assert await receiver.ask("consume q") == "Subscribed to queue"
    return receiver


async def ack_as_1_4_0(receiver: Peer, message_id: str) -> None:
    receiver.say(f"ack {message_id}")
    while await receiver.hear() != f"ACK_CONFIRMED {message_id}":
        pass


async def test_a_receiver_that_discards_pushes_gets_its_whole_backlog(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "SILENCE", 0.2)
    receiver = await backlog(v1_rig, IDS)
    sender = await v1_rig.peer("alice")
    seen: list[str] = []
    while len(seen) < 25:
        seen.append(await receiver.message())
        if len(seen) == 10:
            # The receiver also discards new messages that arrive while it waits for the confirm.
            receiver.say(f"ack {seen[-1]}")
            for number in range(5):
                await sender.publish(f"later-{number}")
            while await receiver.hear() != f"ACK_CONFIRMED {seen[-1]}":
                pass
        else:
            await ack_as_1_4_0(receiver, seen[-1])
    assert seen[:20] == IDS
    assert sorted(seen[20:]) == [f"later-{number}" for number in range(5)]
    assert await receiver.silent()


async def test_the_ack_of_a_new_message_does_not_hide_older_discarded_ones(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "SILENCE", 0.5)
    monkeypatch.setattr(skipped, "PROMPT", 60.0)
    receiver = await backlog(v1_rig, IDS)
    sender = await v1_rig.peer("alice")
    seen: list[str] = []
    while len(seen) <= len(IDS):
        seen.append(await receiver.message())
        await ack_as_1_4_0(receiver, seen[-1])
        if len(seen) == 1:
            await sender.publish("new")
    assert sorted(seen) == sorted([*IDS, "new"])


async def test_an_unreadable_message_holds_no_other_back(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "SILENCE", 0.2)
    receiver = await backlog(v1_rig, IDS)
    seen: list[str] = []
    while len(seen) < 19:
        if (found := await receiver.message()) != "m-7":
            seen.append(found)
            await ack_as_1_4_0(receiver, found)
    assert seen == [each for each in IDS if each != "m-7"]


async def test_a_slow_receiver_that_reads_everything_gets_at_most_one_duplicate(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "SILENCE", 0.2)
    monkeypatch.setattr(skipped, "PROMPT", 0.1)
    receiver = await backlog(v1_rig, IDS[:6])
    pushed: Counter[str] = Counter()
    acked: list[str] = []
    while len(acked) < 6:
        line = await receiver.hear()
        if line.startswith("Message: "):
            found = line.split(" ")[1]
            pushed[found] += 1
            if pushed[found] == 1:
                await asyncio.sleep(0.5)
                acked.append(found)
                receiver.say(f"ack {found}")
    assert acked == IDS[:6]
    assert sum(pushed.values()) <= 7


async def test_a_receiver_that_acks_as_it_reads_gets_nothing_twice(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "SILENCE", 0.2)
    receiver = await backlog(v1_rig, IDS)
    lines: list[str] = []
    for each in IDS[:10]:
        while not lines or not lines[-1].startswith(f"Message: {each} "):
            lines.append(await receiver.hear())
        receiver.say(f"ack {each}")
    # The receiver now stays silent, with ten messages unacked.
    await asyncio.sleep(0.5)
    receiver.say("ping")
    while lines[-1] != "Unknown command":
        lines.append(await receiver.hear())
    assert [line.split(" ")[1] for line in lines if line.startswith("Message: ")] == IDS

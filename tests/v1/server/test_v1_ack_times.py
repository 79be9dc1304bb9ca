"""The time of a 1.x client's ack is in the spool before the journal can store the ack."""

from __future__ import annotations

import pytest

from ciphermq._common import limits
from ciphermq.server.broker.records import RecordKind
from ciphermq.server.journal import Journal
from v1.helpers.v1_rig import message

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("then", [[], [f"publish x k {message('next')}"]], ids=["alone", "publish"])
async def test_the_acks_of_one_read_are_spooled_together_and_first(
    begin, monkeypatch: pytest.MonkeyPatch, then: list[str]
) -> None:
    """A publish takes waiting acks to the journal with it, before the loop's iteration ends."""
    monkeypatch.setattr(limits, "METADATA_FLUSH", 3600.0)  # a flush would delete the spool
    rig = await begin()
    peer, names = await rig.peer(), ["m-1", "m-2", "m-3"]
    await peer.set_up()
    for name in names:
        await peer.publish(name)
        await peer.ask("fetch q")
    directory, flush = rig.broker.settings.storage.directory, Journal.flush
    groups = []

    def flush_and_count(journal: Journal) -> None:
        acks = sum(entry.kind == RecordKind.ACK for entry in journal._deferred)
        flush(journal)
        spooled = sum(file.read_bytes().count(b"acked") for file in directory.glob("*waiting*"))
        if acks:
            groups.append({"to the journal": acks, "in the spool": spooled})

    monkeypatch.setattr(Journal, "flush", flush_and_count)
    peer.say(*(f"ack {name}" for name in names), *then)
    for name in names:
        assert await peer.hear() == f"ACK_CONFIRMED {name}"
    assert groups == [{"to the journal": 3, "in the spool": 3}]

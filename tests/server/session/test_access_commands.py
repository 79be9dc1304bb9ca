"""Every command of cmq/2 asks the access policy.

If the policy refuses everything, no command has an effect. The first test fails for a command that
is not listed here.
"""

from __future__ import annotations

from typing import Any

import pytest

from ciphermq.errors import AccessRefused
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import FrameType
from ciphermq.protocol.cmq2.rules import RULES
from ciphermq.protocol.ids import new_batch_id
from ciphermq.server.access.policy import Action
from support.queues.server_rig import Refuses, Rig, batch, now_ms

pytestmark = pytest.mark.extended

CONNECTION_ONLY = {
    FrameType.HELLO,
    FrameType.OK,
    FrameType.PING,
    FrameType.CLOSE,
    FrameType.ALERTS,
    # These name a delivery or a consumer that this very connection was given.
    FrameType.ACK,
    FrameType.NACK,
    FrameType.CREDIT,
    FrameType.MARK_WAITING,
    FrameType.CANCEL,
}
"""Frames that concern only their own connection."""

REQUESTS: dict[FrameType, dict[str, Any]] = {
    FrameType.DECLARE: {"queue": {"name": "new"}},
    FrameType.UPDATE: {"queue": "jobs", "properties": {"max_messages": 1}},
    FrameType.DELETE: {"queue": "jobs"},
    FrameType.BIND: {"exchange": "news", "queue": "jobs"},
    FrameType.UNBIND: {"exchange": "news", "queue": "jobs"},
    FrameType.CONSUME: {"queue": "jobs"},
    FrameType.FETCH: {"queue": "jobs"},
    FrameType.READ_PIECE: {"tag": 1, "piece": 1},
    FrameType.PURGE: {"queue": "jobs"},
    FrameType.PEEK: {"queue": "jobs"},
    FrameType.REDRIVE: {"queue": "jobs"},
    FrameType.PAUSE: {"queue": "jobs", "paused": True},
    FrameType.DEAD_READ: {"queue": "jobs", "broker_id": bytes(16)},
    FrameType.DEAD_REDRIVE: {"queue": "jobs", "broker_id": bytes(16)},
    FrameType.DEAD_DROP: {"queue": "jobs", "broker_id": bytes(16)},
    FrameType.STATUS: {},
    FrameType.KEY_PUT: {"record": b""},
    FrameType.KEY_GET: {"client": "alice"},
    FrameType.CRL_GET: {},
    FrameType.CRL_PUT: {"crl": b""},
    FrameType.RENEWAL_ASK: {"signed": b""},
    FrameType.RENEWAL_LIST: {},
    FrameType.RENEWAL_PUT: {"holder": ""},
    FrameType.AUDIT_HEAD: {},
    FrameType.PAGE: {},
    FrameType.CHECK_ACCESS: {"client": "alice", "action": "peek", "object": "queue:jobs"},
}
SHOWS_NOTHING: dict[FrameType, dict[str, Any]] = {
    FrameType.LIST: {"what": "queues"},
    FrameType.TRACE: {},  # with a batch id
}
"""Lists and traces leave out what the client may not see."""


def test_every_client_frame_is_listed() -> None:
    sent = {kind for kind, rule in RULES.items() if rule.client}
    listed = {FrameType.PUBLISH, *CONNECTION_ONLY, *REQUESTS, *SHOWS_NOTHING}
    assert listed == sent


async def test_every_cmq2_command_asks_the_access_policy(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = await rig.registered("alice")
    await alice.ask(frames.Declare, queue={"name": "jobs"})
    await alice.ask(frames.Declare, exchange={"name": "news"})
    await alice.ask(frames.Bind, exchange="news", queue="jobs")
    batch_id = new_batch_id(now_ms())
    assert await alice.send(batch(to="jobs", batch_id=batch_id)) == ""
    assert await alice.ask(frames.Trace, batch_id=batch_id) is not None
    refuses = Refuses(monkeypatch)
    for kind, members in REQUESTS.items():
        refuses.asked.clear()
        with pytest.raises(AccessRefused, match="'alice'"):
            await alice.ask(RULES[kind].frame, **members)
        assert refuses.asked, kind
    with pytest.raises(AccessRefused, match="'alice/jobs'"):
        await alice.ask(frames.KeyPut, group="alice/jobs", record=b"")
    for to in ({"to": "jobs"}, {"exchange": "news"}, {"receivers": ("alice",)}):
        refuses.asked.clear()
        assert await alice.send(batch(**to), restart=True) == "access-refused"
        assert refuses.asked[0][:2] == ("alice", Action.PUBLISH)
    for kind, members in SHOWS_NOTHING.items():
        refuses.asked.clear()
        more = {"batch_id": batch_id} if kind is FrameType.TRACE else {}
        assert not await alice.ask(RULES[kind].frame, **members, **more)
        assert refuses.asked, kind
    assert rig.broker.queue("jobs") == (1, 0)

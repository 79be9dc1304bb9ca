"""Every command of both protocols asks the one place that decides.

Where that place says no to everything, no command does anything. A command that isn't here fails
the first test: whoever adds one adds what it is refused with.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

import pytest

from ciphermq.errors import AccessRefused
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import FrameType
from ciphermq.protocol.cmq2.rules import RULES
from ciphermq.protocol.ids import new_batch_id
from ciphermq.server.access.policy import Access, Action, Resource
from ciphermq.v1.protocol import messages
from support.server_rig import Rig, batch, now_ms
from support.v1_clients import Place, connect

OF_THE_CONNECTION = {
    FrameType.HELLO,
    FrameType.OK,
    FrameType.PING,
    FrameType.CLOSE,
    # These name a delivery or a consumer that this very connection was given.
    FrameType.ACK,
    FrameType.NACK,
    FrameType.CREDIT,
    FrameType.CANCEL,
}
"""What concerns nothing but the connection that it comes on."""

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
    FrameType.STATUS: {},
    FrameType.KEY_PUT: {"record": b""},
    FrameType.KEY_GET: {"client": "alice"},
    FrameType.CRL_GET: {},
    FrameType.CRL_PUT: {"crl": b""},
    FrameType.AUDIT_HEAD: {},
    FrameType.PAGE: {},
    FrameType.CHECK_ACCESS: {"client": "alice", "action": "peek", "object": "queue:jobs"},
}
SHOWS_NOTHING: dict[FrameType, dict[str, Any]] = {
    FrameType.LIST: {"what": "queues"},
    FrameType.TRACE: {},  # with a batch id
}
"""Lists and traces leave out what the client may not see."""

LINES: dict[type, str] = {
    messages.V1DeclareQueue: "declare_queue new",
    messages.V1DeclareExchange: "declare_exchange new",
    messages.V1Bind: "bind jobs news k",
    messages.V1Publish: 'publish news k {"message_id": "m", "receiver_client_id": "alice", '
    '"enc_session_key": "AAAA", "nonce": "BBBB", "ciphertext": "CCCC"}',
    messages.V1PublishBatch: 'publish_batch news k [{"message_id": "n", '
    '"receiver_client_id": "alice", '
    '"enc_session_key": "AAAA", "nonce": "BBBB", "ciphertext": "CCCC"}]',
    messages.V1Consume: "consume jobs",
    messages.V1Fetch: "fetch jobs",
    messages.V1Resend: "resend m",
    messages.RegisterKey: "register_public_key AAAA",
    messages.GetKey: "get_public_key alice",
}
OF_THE_CONNECTION_1X = {messages.V1Ack}
"""It names what this connection was given."""


class Refuses:
    """An `Access` that says no, and remembers to what."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked: list[tuple[str, Action, Resource]] = []
        monkeypatch.setattr(Access, "decide", self.decide)

    def decide(self, client: str, verb: Action, thing: Resource) -> bool:
        self.asked.append((client, verb, thing))
        return False


def test_every_command_is_here() -> None:
    sent = {kind for kind, rule in RULES.items() if rule.client}
    listed = {FrameType.PUBLISH, *OF_THE_CONNECTION, *REQUESTS, *SHOWS_NOTHING}
    assert listed == sent
    assert {*LINES, *OF_THE_CONNECTION_1X} == set(get_args(messages.Command))


async def test_no_command_of_cmq2_gets_past(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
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
        with pytest.raises(AccessRefused, match="'alice' may not"):
            await alice.ask(RULES[kind].frame, **members)
        assert refuses.asked, kind
    with pytest.raises(AccessRefused, match="'alice' may not register a key for the queue of"):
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


async def test_no_command_of_1x_gets_past(
    start: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    rig: Rig = await start(one_x={"enabled": True})
    home = rig.deployment.identity("alice")
    files = (home / "ca.crt", home / "cert.pem", home / "key.pem")
    alice = await connect(Place(rig.broker.port, *files))
    try:
        for line in ("declare_queue jobs", "declare_exchange news", "bind jobs news k"):
            assert not (await alice.ask(line)).startswith("Error")
        refuses = Refuses(monkeypatch)
        for kind, line in LINES.items():
            refuses.asked.clear()
            said = await alice.ask(line)
            assert said.startswith("Error: 'alice' may not "), (line, said)
            assert refuses.asked, kind
        assert rig.broker.queue("jobs") == (0, 0)
    finally:
        await alice.close()

"""A 1.x sender takes an error line for "not stored", so it gets none for a message that may be."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable

import pytest

from ciphermq.errors import AccessRefused, JournalFailed, QueueFull, Unavailable
from ciphermq.server.engine.interface import Published, PublishRequest
from ciphermq.server.journal import OsFiles
from v1.helpers.v1_rig import Peer, V1Rig, message

pytestmark = pytest.mark.extended

ONE = f"publish x k {message('m1')}"
BATCH = f"publish_batch x k [{message('m1')}, {message('m2')}]"


async def last_lines(peer: Peer) -> list[str]:
    """All lines up to the end of the connection."""
    lines = []
    try:
        while not lines or not lines[-1].startswith("Error"):
            lines.append(await peer.hear())
    except ConnectionError:
        pass
    return lines


@pytest.mark.parametrize("line", [ONE, BATCH], ids=["publish", "publish_batch"])
async def test_a_message_whose_sync_failed_gets_no_error_line(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    def fail(_files: OsFiles, _fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    alice = await v1_rig.peer()
    await alice.set_up()
    with monkeypatch.context() as patch:
        patch.setattr(OsFiles, "sync", fail)
        alice.say(line)
        assert await last_lines(alice) == []
        await v1_rig.broker.crash()
    await v1_rig.broker.start()
    assert (await (await v1_rig.peer()).ask("fetch q")).startswith("Message: m1 ")


def maybe_stored() -> QueueFull:
    """What a cluster raises when one of several queues is full."""
    error = QueueFull("the queue 'q' is full")
    error.maybe_stored = True
    return error


@pytest.mark.parametrize(
    ("end", "answered"),
    [
        pytest.param(lambda outcome: outcome.set_exception(QueueFull("full")), True, id="refused"),
        pytest.param(lambda outcome: outcome.set_exception(maybe_stored()), False, id="cluster"),
        pytest.param(lambda outcome: outcome.set_exception(KeyError()), False, id="bug"),
        pytest.param(lambda outcome: outcome.cancel(), False, id="cancelled"),
    ],
)
async def test_only_a_certain_refusal_is_answered(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch, end: Callable, answered: bool
) -> None:
    alice, outcome = await v1_rig.peer(), asyncio.get_running_loop().create_future()
    await alice.set_up()
    monkeypatch.setattr(v1_rig.broker.engine, "publish", lambda _: outcome)
    end(outcome)
    alice.say(ONE)
    assert len(await last_lines(alice)) == answered


async def test_a_failure_within_a_batch_does_not_refuse_the_messages_before_it(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, engine = await v1_rig.peer(), v1_rig.broker.engine
    await alice.set_up()
    real = engine.publish

    def publish(request: PublishRequest) -> object:
        if b"m2" in request.sealed:
            raise JournalFailed("Input/output error")
        return real(request)

    monkeypatch.setattr(engine, "publish", publish)
    alice.say(BATCH)
    assert await last_lines(alice) in ([], ["ACK m1"])


async def test_a_revocation_does_not_pass_for_the_reply_to_a_publish(
    v1_rig: V1Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, begun = await v1_rig.peer(), asyncio.Event()
    await alice.set_up()
    outcome: asyncio.Future[Published] = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(v1_rig.broker.engine, "publish", lambda _: begun.set() or outcome)
    alice.say(ONE)
    await begun.wait()
    (session,) = v1_rig.broker.server.context.sessions
    session.disconnect(AccessRefused("'alice' is revoked"))
    assert await last_lines(alice) == []
    outcome.set_exception(Unavailable("the broker is stopping"))

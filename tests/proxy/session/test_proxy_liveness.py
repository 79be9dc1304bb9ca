"""Telling a dead peer machine from one that is only not reading at the moment."""

from __future__ import annotations

import asyncio
import socket

import pytest

from ciphermq.proxy.session.endpoint import Endpoint, prepare
from ciphermq.proxy.session.liveness import PeerWatch, watch_peer
from support.waiting import TIMEOUT


async def connected() -> tuple[Endpoint, socket.socket]:
    """Return both ends of a connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        far, _ = server.accept()
    prepare(near, 1.0)
    return Endpoint(near, asyncio.get_running_loop()), far


async def test_a_peer_is_dead_only_after_a_long_unanswered_probe() -> None:
    end, far = await connected()
    seen, stall = PeerWatch(), 60.0
    # Any check may find a probe in flight, but with a live peer not every check does.
    for now in range(0, 1000, 15):
        assert not seen.gone(end, now % 45 > 0, float(now), stall)
    seen.gone(end, False, 1000.0, stall)
    gone = [seen.gone(end, True, 1000.0 + at, stall) for at in range(0, 75, 15)]
    assert gone == [False, False, False, False, True]
    end.close()
    far.close()


@pytest.mark.extended
async def test_a_peer_that_takes_nothing_is_waited_for() -> None:
    """The peer's machine answers every zero-window probe."""
    end, far = await connected()
    while end.write(bytes(1 << 20)):
        pass
    watching = asyncio.create_task(watch_peer(lambda: [end], lambda: 0.2))
    await asyncio.sleep(2)
    assert end.error is None
    watching.cancel()
    end.close()
    far.close()


async def test_an_aborted_socket_reads_as_end_of_stream() -> None:
    end, far = await connected()
    ended: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
    end.on_readable(lambda: ended.set_result(end.receive()))
    end.abort(TimeoutError(110, "Connection timed out"))
    async with asyncio.timeout(TIMEOUT):
        assert await ended == 0
    assert end.error is not None
    assert end.error.strerror == "Connection timed out"
    end.close()
    far.close()

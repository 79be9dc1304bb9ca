"""Fails a test that leaves a thread, a client or a ZeroMQ socket running in pytest's process.

Such a stray would log, reconnect or be closed by the garbage collector during a later test, and
would fail that test in only some runs.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final

from ciphermq._common import system
from ciphermq.client.client import Client
from ciphermq.client.context import ClientContext
from support.garbage import collect_garbage
from support.waiting import scaled

_OF_THE_PROCESS: Final = (
    *(f"ciphermq {name}" for name in ("work", "client", "keepalive", "token", "claims")),
    *("asyncio_", "uvloop_", "ThreadPoolExecutor-", "AnyIO worker"),  # libraries' pools
    "pytest_timeout ",  # the test's time limit, on Windows
)
"""The names of the threads that belong to no caller, and do nothing while unused."""
_GRACE: Final = scaled(60)
"""Seconds for a stray that has been told to end, such as a dropped client, to do so."""

_made: list[tuple[weakref.ref[Any], Callable[[Any], str | None]]] = []
"""What the running test has made, each with a function that describes it unless it has ended."""
_shared: weakref.WeakSet[Any] = weakref.WeakSet()
"""What fixtures that outlast a test have made, and what their threads have made since."""


def _running_thread(thread: threading.Thread) -> str | None:
    is_stray = thread.is_alive() and not thread.name.startswith(_OF_THE_PROCESS)
    return f"the thread {thread.name!r}" if is_stray else None


def _open_client(context: ClientContext) -> str | None:
    has_ended = context.connection.closed or context.connection.affinity.over
    return None if has_ended else f"the client {context.name!r}"


def _open_socket(socket: Any) -> str | None:
    return None if socket.closed or socket._shadow else "a ZeroMQ socket"


def _note_calls(
    kind: type,
    method: str,
    describe: Callable[[Any], str | None],
    part: Callable[[Any], object] = lambda whole: whole,
) -> None:
    original = getattr(kind, method)

    @wraps(original)
    def noting(self: object, *arguments: object, **options: object) -> None:
        original(self, *arguments, **options)
        if threading.current_thread() in _shared:
            _shared.add(part(self))
        else:
            _made.append((weakref.ref(part(self)), describe))

    setattr(kind, method, noting)


def watch() -> None:
    """From now on, note each thread, client and socket that this process makes."""
    _note_calls(threading.Thread, "start", _running_thread)
    # A dropped client's tasks keep its context alive until they have closed the connection.
    _note_calls(Client, "__init__", _open_client, lambda client: client._context)
    if not system.WINDOWS:  # which has no pyzmq
        import zmq

        _note_calls(zmq.Socket, "__init__", _open_socket)


@contextmanager
def of_a_shared_fixture() -> Iterator[None]:
    """Wrap the set-up of a fixture that outlasts the test, as does whatever that fixture makes."""
    earlier = len(_made)
    try:
        yield
    finally:
        _shared.update(each for made, _ in _made[earlier:] if (each := made()) is not None)
        del _made[earlier:]


def left() -> list[str]:
    """Name what the test that has just ended has left, and forget all that it made."""
    if _strays():
        collect_garbage()  # a client closes itself once nothing refers to it
    deadline = time.monotonic() + _GRACE
    while (strays := _strays()) and time.monotonic() < deadline:
        time.sleep(0.01)
    _made.clear()
    return strays


def _strays() -> list[str]:
    alive = ((made(), describe) for made, describe in list(_made))
    return [text for each, describe in alive if each is not None and (text := describe(each))]

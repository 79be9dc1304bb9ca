"""One epoll instance that watches all session sockets of a worker."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from typing import ClassVar, Final

_IN: Final = select.EPOLLIN
_OUT: Final = select.EPOLLOUT


PROXY_EVENTS_AT_ONCE: Final = 64
"""How many socket events are handled before timers and other tasks may run.

That many events take a few milliseconds.
"""


class Poller:
    """Calls back when sockets are ready, as an event loop does.

    uvloop makes sixteen system calls to begin and end watching two sockets, which is a lot for a
    connection that only opens and closes. So the loop watches one epoll instance, which in turn
    watches all sockets of the worker. A closed socket needs no system call, because the kernel
    removes it from the epoll instance.
    """

    latest: ClassVar[Poller | None] = None
    """The poller of the running loop. A worker has only one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        Poller.latest = self
        self.loop = loop
        self._epoll = select.epoll()
        self._readers: dict[int, Callable[[], None]] = {}
        self._writers: dict[int, Callable[[], None]] = {}
        self._closed: set[int] = set()
        """The sockets that were closed while the current batch of events was being handled."""
        loop.add_reader(self._epoll.fileno(), self._handle_events)

    def add_reader(self, fd: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the socket is readable. It replaces any previous callback."""
        if fd not in self._readers:
            if fd in self._writers:
                self._epoll.modify(fd, _IN | _OUT)
            else:
                self._epoll.register(fd, _IN)
        self._readers[fd] = callback

    def add_writer(self, fd: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the socket is writable. It replaces any previous callback."""
        if fd not in self._writers:
            if fd in self._readers:
                self._epoll.modify(fd, select.EPOLLIN | select.EPOLLOUT)
            else:
                self._epoll.register(fd, select.EPOLLOUT)
        self._writers[fd] = callback

    def remove_reader(self, fd: int) -> None:
        if self._readers.pop(fd, None) is not None:
            self._watch_less(fd, select.EPOLLOUT if fd in self._writers else 0)

    def remove_writer(self, fd: int) -> None:
        if self._writers.pop(fd, None) is not None:
            self._watch_less(fd, select.EPOLLIN if fd in self._readers else 0)

    def _watch_less(self, fd: int, events: int) -> None:
        if events:
            self._epoll.modify(fd, events)
        else:  # unregister, or the kernel would keep reporting a hang-up
            self._epoll.unregister(fd)

    def forget(self, fd: int) -> None:
        """Drop the callbacks of a socket that is about to be closed."""
        self._readers.pop(fd, None)
        self._writers.pop(fd, None)
        self._closed.add(fd)

    def _handle_events(self) -> None:
        closed, readers, writers = self._closed, self._readers, self._writers
        closed.clear()
        for fd, events in self._epoll.poll(0, PROXY_EVENTS_AT_ONCE):
            # The event is for a socket that has just been closed. A new socket may have its number,
            # so skip the event.
            if closed and fd in closed:
                continue
            try:
                if events != _OUT and (reader := readers.get(fd)):
                    reader()
                if events != _IN and (writer := writers.get(fd)):
                    writer()
            except Exception as error:  # noqa: BLE001  (a bug ends no other session)
                what = {"message": "a session's callback failed", "exception": error}
                self.loop.call_exception_handler(what)

"""Keeps a forked child from using its parent's connections.

A forked child has a copy of each socket. If it wrote to one, even just the last bytes of an object
that is deleted, it would end its parent's connection or break its encryption. And while it holds
the copy, the server does not notice the parent's death. So at the fork, each copy in the child is
replaced by a socket whose other end is closed.

ZeroMQ's threads stay with the parent, so a child's call of an inherited ZeroMQ socket raises an
error at once.
"""

from __future__ import annotations

import os
import socket
from typing import Final, Protocol
from weakref import WeakSet

AFTER_FORK: Final = (
    "connect in the process that uses it, after the fork (gunicorn: in `post_fork`; Celery: at "
    "`worker_process_init`; multiprocessing: in the function that the child runs)"
)


class _Abandoned(Protocol):
    def abandon(self) -> None:
        """Called in a forked child."""


_sockets: WeakSet[socket.socket] = WeakSet()
_left_to_parent: WeakSet[_Abandoned] = WeakSet()


def forked(process: int, what: str = "client") -> str:
    """The error message for a child that uses an object made by `process`."""
    return f"this {what} belongs to process {process}, and this is {os.getpid()}: {AFTER_FORK}"


def keep_from_children(sock: socket.socket) -> None:
    """Disconnect `sock` in every child forked from now on."""
    _sockets.add(sock)


def leave_to_parent(sock: _Abandoned) -> None:
    """Abandon `sock` in every child forked from now on."""
    _left_to_parent.add(sock)


def why_closed(process: int) -> str:
    """The error message for a closed socket that `process` made."""
    return "this socket is closed" if os.getpid() == process else forked(process, "socket")


def _after_fork() -> None:
    abandoned = list(_left_to_parent)
    _left_to_parent.clear()
    for each in abandoned:
        each.abandon()
    inherited = [sock for sock in list(_sockets) if sock.fileno() >= 0]
    _sockets.clear()
    if not inherited:
        return
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours:
        for sock in inherited:
            # The descriptor's number stays in use: an object that still closes it must not close
            # another file.
            os.dup2(ours.fileno(), sock.fileno(), inheritable=False)


os.register_at_fork(after_in_child=_after_fork)

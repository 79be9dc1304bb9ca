"""Keeps a forked child from holding its parent's locks, ports and connections.

A child has a copy of each descriptor, and can outlive its parent, as the idle child of a process
pool does after a kill. While the copy is open, the file stays locked, the port stays bound, and the
database keeps the session with its locks. So at the fork, each copy in the child is replaced by a
socket whose other end is closed.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

_sockets: WeakSet[socket.socket] = WeakSet()
_descriptors: dict[int, os.stat_result] = {}
"""The descriptors to replace, each with the file or socket that it stood for when it was added."""
_no_fork = threading.RLock()


def keep_from_children(sock: socket.socket) -> None:
    """Disconnect `sock` in every child forked from now on."""
    _sockets.add(sock)


def keep_descriptor_from_children(descriptor: int) -> None:
    """Do what `keep_from_children` does, for a socket that another library owns and closes."""
    # The inode shows at the fork whether the number has been reused for something else. Some
    # systems give sockets no inode, and there we must leave the descriptor alone.
    with suppress(OSError):
        if (status := os.fstat(descriptor)).st_ino:
            _descriptors[descriptor] = status


def open_lock(open_file: Callable[[], int]) -> int:
    """Return the descriptor from `open_file`, whose locks no forked child will hold. Close the
    descriptor with `close_lock`.
    """
    with _no_fork:
        descriptor = open_file()
        _descriptors[descriptor] = os.fstat(descriptor)
    return descriptor


def close_lock(descriptor: int) -> None:
    """Close a descriptor from `open_lock`."""
    with _no_fork:
        _descriptors.pop(descriptor, None)
        os.close(descriptor)


def _after_fork_in_child() -> None:
    _no_fork.release()
    inherited = [sock.fileno() for sock in list(_sockets) if sock.fileno() >= 0]
    for descriptor, status in list(_descriptors.items()):
        with suppress(OSError):
            if os.path.samestat(status, os.fstat(descriptor)):
                inherited.append(descriptor)
    _sockets.clear()
    _descriptors.clear()
    if not inherited:
        return
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours:
        for descriptor in inherited:
            # Replace the descriptor instead of closing it, so that its number stays in use.
            # Otherwise an unrelated file could get the number, and the descriptor's former owner
            # would later close that file.
            os.dup2(ours.fileno(), descriptor, inheritable=False)


os.register_at_fork(
    before=_no_fork.acquire, after_in_parent=_no_fork.release, after_in_child=_after_fork_in_child
)

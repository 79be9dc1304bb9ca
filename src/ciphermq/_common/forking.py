"""Keeps a forked child from holding its parent's locks, ports and connections.

A child has a copy of each descriptor, and can outlive its parent, as the idle child of a process
pool does after a kill. While the copy is open, the file stays locked, the port stays bound, and the
database keeps the session with its locks. So at the fork, each copy in the child is replaced by a
socket whose other end is closed.

A connection from the application's own pool is replaced only after the parent has ended, because
the application may use that connection in the child.
"""

from __future__ import annotations

import _thread
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from weakref import WeakSet

_PARENT_POLL: Final = 0.5
"""Seconds between a child's checks of whether its parent has ended."""

_sockets: WeakSet[socket.socket] = WeakSet()
_descriptors: dict[int, os.stat_result] = {}
"""The descriptors to replace, each with the file or socket that it stood for when it was added."""
_shared: dict[int, os.stat_result] = {}
"""Like `_descriptors`, but a child may use these for as long as its parent lives."""
_pid = os.getpid()
_no_fork = threading.RLock()


def keep_from_children(sock: socket.socket) -> None:
    """Disconnect `sock` in every child forked from now on."""
    _sockets.add(sock)


def keep_descriptor_from_children(descriptor: int) -> None:
    """Do what `keep_from_children` does, for a socket that another library owns and closes."""
    _remember(descriptor, _descriptors)


def keep_descriptor_from_orphans(descriptor: int) -> None:
    """Disconnect a socket in every child forked from now on, but only once this process ends."""
    _remember(descriptor, _shared)


def _remember(descriptor: int, descriptors: dict[int, os.stat_result]) -> None:
    # The inode shows at the fork whether the number has been reused for something else. Some
    # systems give sockets no inode, and there we must leave the descriptor alone.
    with suppress(OSError):
        if (status := os.fstat(descriptor)).st_ino:
            descriptors[descriptor] = status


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
    global _pid
    _no_fork.release()
    # The parent may have ended already, so `os.getppid` can't tell us its id.
    parent, _pid = _pid, os.getpid()
    inherited = [sock.fileno() for sock in list(_sockets) if sock.fileno() >= 0]
    inherited += _still_open(_descriptors)
    shared = _still_open(_shared)
    _sockets.clear()
    _descriptors.clear()
    _shared.clear()
    _disconnect(inherited)
    if shared:
        _descriptors.update(shared)  # a grandchild would not notice the end of `parent`
        # Monitoring agents wrap `threading.Thread`, and their fork hooks may not have run yet.
        _thread.start_new_thread(_disconnect_when_orphaned, (parent, shared))


def _disconnect_when_orphaned(parent: int, shared: dict[int, os.stat_result]) -> None:
    while os.getppid() == parent:
        threading.Event().wait(_PARENT_POLL)
    _disconnect(list(_still_open(shared)))


def _still_open(descriptors: dict[int, os.stat_result]) -> dict[int, os.stat_result]:
    """Return the descriptors that have been neither closed nor reused for something else."""
    found = {}
    for descriptor, status in list(descriptors.items()):
        with suppress(OSError):
            if os.path.samestat(status, os.fstat(descriptor)):
                found[descriptor] = status
    return found


def _disconnect(inherited: list[int]) -> None:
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

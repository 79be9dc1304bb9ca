"""Keeps a forked child from holding its parent's locks, ports and connections.

A child has a copy of each descriptor, and can outlive its parent, as the idle child of a process
pool does after a kill. While the copy is open, the file stays locked, the port stays bound, and the
database keeps the session with its locks. So at the fork, each copy in the child is replaced by a
socket whose other end is closed.

A connection that the application gets as `db` is replaced only after the parent has ended, because
the application may use that connection in the child.
"""

from __future__ import annotations

import _thread
import mmap
import os
import socket
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from weakref import WeakSet

_PARENT_POLL: Final = 0.5
"""Seconds between a child's checks of whether its parent has ended."""

_MOST_DESCRIPTORS: Final = 2**20
"""Linux's default ceiling on a process's descriptors. Unused entries of a table take no memory."""


class _LentSockets:
    """The sockets that a process's descendants may use for as long as that process lives.

    A child inherits the idle connections of the application's pool, and we learn of each one only
    when a handler uses it, which may be after the fork. So this table is in shared memory.
    """

    def __init__(self) -> None:
        self._owner = os.getpid()
        table = memoryview(mmap.mmap(-1, 8 * (1 + _MOST_DESCRIPTORS))).cast("Q")
        self._highest = table[:1]
        self._inodes = table[1:]

    def add(self, descriptor: int) -> None:
        if 0 <= descriptor < _MOST_DESCRIPTORS:
            self._inodes[descriptor] = _socket_inode(descriptor)
            self._highest[0] = max(self._highest[0], descriptor)

    def disconnect_when_orphaned(self, parent: int) -> None:
        """Wait in a child of `parent` until the owner has ended, and disconnect the sockets."""
        while self._owner_lives(parent):
            threading.Event().wait(_PARENT_POLL)
        inodes = enumerate(self._inodes[: self._highest[0] + 1])
        _disconnect([each for each, inode in inodes if inode and inode == _socket_inode(each)])

    def _owner_lives(self, parent: int) -> bool:
        if parent == self._owner:
            return os.getppid() == parent  # this also notices an owner that nobody has reaped
        try:
            os.kill(self._owner, 0)
        except OSError as error:
            return isinstance(error, PermissionError)
        return True


_sockets: WeakSet[socket.socket] = WeakSet()
_descriptors: dict[int, os.stat_result] = {}
"""The descriptors to replace, each with the file or socket that it stood for when it was added."""
_lent: dict[int, _LentSockets] = {}
"""The tables of this process and of its ancestors, by process id."""
_pid = os.getpid()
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


def watch_for_orphans() -> None:
    """Make later calls of `keep_descriptor_from_orphans` apply to each child forked from now on."""
    with _no_fork:
        if _pid not in _lent:
            _lent[_pid] = _LentSockets()


def keep_descriptor_from_orphans(descriptor: int) -> None:
    """Disconnect a socket in forked children, but only once this process has ended. This overrides
    `keep_descriptor_from_children`.
    """
    with _no_fork:
        watch_for_orphans()
        _lent[_pid].add(descriptor)
        _descriptors.pop(descriptor, None)


def _socket_inode(descriptor: int) -> int:
    """Return a socket's inode, or 0 if it has none, or if `descriptor` is no open socket."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return 0
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else 0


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
    _sockets.clear()
    _descriptors.clear()
    _disconnect(inherited)
    for sockets in _lent.values():
        # Monitoring agents wrap `threading.Thread`, and their fork hooks may not have run yet.
        _thread.start_new_thread(sockets.disconnect_when_orphaned, (parent,))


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

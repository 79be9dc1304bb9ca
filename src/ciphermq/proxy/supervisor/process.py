"""Process-level helpers: the limit on open files, resource usage and the control socket."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import socket
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from ciphermq._common.limits import KIB
from ciphermq.errors import ListenFailed
from ciphermq.proxy import limits
from ciphermq.proxy.stats.counts import ProcessUsage

PROXY_OPEN_FILES: Final = 1 << 20
"""The limit on open files that a process requests: enough for half a million sessions."""


def raise_open_files() -> int:
    """Raise this process's limit of open files, which its children inherit; return the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = PROXY_OPEN_FILES
    wanted = most if hard == resource.RLIM_INFINITY else min(hard, most)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return int(soft)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return int(resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def process_now() -> ProcessUsage:
    """Return this process's current use of CPU time, memory and descriptors."""
    times = os.times()
    with Path("/proc/self/statm").open("rb") as statm:
        pages = int(statm.read().split()[1])
    return ProcessUsage(
        times.user,
        times.system,
        pages * resource.getpagesize() // KIB,
        len(list(Path("/proc/self/fd").iterdir())),
    )


def claim_control(path: Path) -> socket.socket:
    """Listen on a control socket at `path`. Only this process's user may open it, and its group
    where the umask allows that.

    A socket file that a dead process has left is replaced. Raises `ListenFailed` if another proxy
    uses the socket, or if it can't be created.
    """
    try:
        _remove_dead(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        former = os.umask(0o177)
        try:
            sock.bind(str(path))
        finally:
            os.umask(former)
        path.chmod(0o770 & ~former)
    except OSError as error:
        raise ListenFailed(
            f"The control socket {path} can't be made: {error.strerror or error}"
        ) from error
    sock.setblocking(False)
    sock.listen(limits.PROXY_CONTROL_CLIENTS)
    return sock


async def serve(
    handler: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    control: socket.socket | None,
) -> asyncio.Server:
    """Serve the control socket with `handler`. The socket's file stays when this process ends."""
    # By default, asyncio removes the socket's file when the server closes. Prevent that, because a
    # new process may have taken the socket over.
    return await asyncio.start_unix_server(
        handler,
        sock=control,
        limit=limits.PROXY_CONTROL_LINE,
        backlog=limits.PROXY_BACKLOG,
        cleanup_socket=False,
    )


def _remove_dead(path: Path) -> None:
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise ListenFailed(f"{path} exists and is no socket: choose another path.")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
        except BlockingIOError:
            pass  # the backlog is full, so another process is listening
    raise ListenFailed(
        f"A proxy runs with the control socket {path} already. To replace it while it serves, "
        "start with --take-over."
    )

"""A restart without an interruption: the new process gets the old one's sockets.

Beside its control socket ``PATH`` a proxy listens on ``PATH.handover``. The new process connects
there:

1. It sends `TakeOver`. The old process answers with `HandoverState`: the current configuration,
   saved or not, and all listening sockets, with the control socket (SCM_RIGHTS). From now on the
   old process makes no changes. If the new process dies, the old one continues.
2. The new process starts its workers, which accept from the same sockets as the old one's workers.
3. It sends `Taken`. The old process stops accepting clients and commands, answers, and lets its
   sessions finish.
4. Until the old sessions have ended, the new process forwards configuration changes and session
   commands to the old process (`OldProcess`). So a virtual host is paused in both processes, and
   commands reach every session.

No socket is closed while a connection could be waiting in it, so no client and no command is
refused.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ChannelLost, HandoverFailed, ProxyError
from ciphermq.proxy import limits
from ciphermq.proxy.ipc import MessagePipe, WithDescriptors, close_all
from ciphermq.proxy.messages import (
    HandoverState,
    Steering,
    Taken,
    TakeOver,
    ToPredecessor,
)

VERSION: Final = 2
"""The version of the handover protocol. A new process with another version is refused."""

_TOO_EARLY: Final = "No new process is replacing this proxy yet."
"""The refusal of a change before `Taken`. At a downgrade, a new process of 3.0.0 sends such a
change to test our release, and relies on this wording.
"""
_CREDENTIALS: Final = struct.Struct("3i")

_log = get_logger("proxy.handover")


def handover_path(control: Path) -> Path:
    """Return the path at which the proxy with this control socket waits for a new process."""
    return control.with_name(control.name + ".handover")


class Handover:
    """The old process's side of a handover. It waits for a new process to connect."""

    def __init__(
        self,
        control: Path,
        *,
        on_take_over: Callable[[], Awaitable[tuple[HandoverState, list[int]]]],
        on_abort: Callable[[], None],
        on_taken: Callable[[], Awaitable[None]],
        on_steering: Callable[[Steering], Awaitable[Any]],
    ) -> None:
        """Listen for a new process, beside the socket `control`.

        `on_take_over` and `on_taken` handle the messages `TakeOver` and `Taken`. `on_steering`
        handles later commands for the remaining sessions. `on_abort` is called if the new process
        fails before `Taken`.
        """
        self._path = handover_path(control)
        self._on_take_over = on_take_over
        self._on_abort = on_abort
        self._on_taken = on_taken
        self._on_steering = on_steering
        self._loop = asyncio.get_running_loop()
        self._pipe: MessagePipe | None = None
        self._closed = False
        # A dead process may have left a socket at the handover path. It is safe to remove, because
        # only the owner of the control socket uses that path.
        self._path.unlink(missing_ok=True)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        former = os.umask(0o177)
        try:
            self._socket.bind(str(self._path))
        finally:
            os.umask(former)
        self._socket.listen(1)
        self._loop.add_reader(self._socket.fileno(), self._accept)

    def close(self, *, unlink: bool) -> None:
        """Stop waiting for a new process. With `unlink`, also remove the socket's file. Pass False
        if the new process has its own socket at that path.
        """
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        if unlink:
            self._path.unlink(missing_ok=True)

    def _accept(self) -> None:
        try:
            sock, _ = self._socket.accept()
        except OSError:
            return
        sock.setblocking(False)
        raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, user, _ = _CREDENTIALS.unpack(raw)
        if user not in (0, os.geteuid()) or self._pipe is not None:
            sock.close()  # refuse another user's process, and a second process during a handover
            return
        self._pipe = MessagePipe(sock, ToPredecessor, self._handle, self._on_lost)

    async def _handle(self, message: Any, _: list[int]) -> Any:
        if isinstance(message, Taken):
            await self._on_taken()
            self.close(unlink=False)
            return None
        if not isinstance(message, TakeOver):
            if not self._closed:
                raise ProxyError(_TOO_EARLY)
            return await self._on_steering(message)
        if message.version != VERSION:
            raise HandoverFailed(
                f"The running proxy hands over in version {VERSION}, not {message.version}: "
                "stop it, and start the new one without --take-over."
            )
        state, descriptors = await self._on_take_over()
        _log.info("a new process replaces this proxy")
        return WithDescriptors(state, descriptors)

    def _on_lost(self) -> None:
        self._pipe = None
        if not self._closed:
            self._on_abort()


class Takeover:
    """The new process's side of a handover, from `begin` to `finish`."""

    def __init__(
        self, old_process: OldProcess, state: HandoverState, descriptors: list[int]
    ) -> None:
        self.old_process = old_process
        self._finished = False
        self.state = state
        self.control = socket.socket(fileno=descriptors[0])
        """The control socket, which is listening."""
        self._descriptors = descriptors[1:]

    def take_descriptors(self) -> list[int]:
        """Return the inherited listening sockets, in order. The caller owns them from now on."""
        taken, self._descriptors = self._descriptors, []
        return taken

    @classmethod
    async def begin(cls, control: Path) -> Takeover:
        """Ask the proxy at `control` for its state and sockets. Raises `HandoverFailed`."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            sock.setblocking(False)
            sock.connect(str(handover_path(control)))
        except OSError as error:
            sock.close()
            raise HandoverFailed(
                f"No proxy hands over at {handover_path(control)}: {error.strerror}. Is one "
                f"running with the control socket {control}?"
            ) from error

        old_process = OldProcess(sock)
        state, descriptors = await old_process.hand_over(TakeOver(VERSION))
        takeover = cls(old_process, state, descriptors)
        if not state.has_strict_defaults:
            takeover.abandon()
            raise HandoverFailed(
                "The running proxy is too old to hand over to this release: upgrade it to 3.0.0 "
                "first, or stop it and start the new one without --take-over."
            )
        return takeover

    async def finish(self) -> OldProcess:
        """Tell the old process that this one is serving. On return, the old one has stopped
        accepting."""
        await self.old_process.hand_over(Taken())
        self._finished = True
        return self.old_process

    def abandon(self) -> None:
        """Abort the takeover, so that the old process continues. Does nothing after `finish`."""
        if not self._finished:
            self._finished = True
            self.old_process.close()
            self.control.close()
            close_all(self._descriptors)


PROXY_HANDOVER_TIMEOUT: Final = 60.0
"""Timeout for each step of a handover."""


class OldProcess:
    """The new process's connection to the old one, until the last session there has ended."""

    def __init__(self, sock: socket.socket) -> None:
        """Use `sock`, which is connected to the old process's handover socket."""
        self._ended = asyncio.Event()
        self._pipe = MessagePipe(sock, ToPredecessor, _ignore, self._ended.set)

    async def hand_over(self, question: TakeOver | Taken) -> Any:
        """Send one step of the handover, and return the old process's answer. Raises
        `HandoverFailed` if it refuses, ends or times out.
        """
        try:
            async with asyncio.timeout(PROXY_HANDOVER_TIMEOUT):
                return await self._pipe.ask(question)
        except TimeoutError as error:
            self.close()
            raise HandoverFailed("The running proxy doesn't answer the new process.") from error
        except ChannelLost as error:
            raise HandoverFailed("The running proxy has ended during the handover.") from error
        except ProxyError as error:
            self.close()
            raise HandoverFailed(str(error)) from error

    def ask(
        self, question: Steering, max_wait: float = limits.PROXY_ANSWER_TIMEOUT
    ) -> Awaitable[Any]:
        """Return the old process's answer, or None if it has ended. The question is sent before
        this returns. Raises `ProxyError` if the old process refuses or answers late."""
        return self._answer(self._pipe.ask(question), max_wait)

    async def ended(self) -> None:
        await self._ended.wait()

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._pipe.close()
        self._ended.set()

    @staticmethod
    async def _answer(answer: Awaitable[Any], max_wait: float) -> Any:
        try:
            async with asyncio.timeout(max_wait):
                return await answer
        except ChannelLost:
            return None
        except TimeoutError as error:
            raise ProxyError(
                "The old process, which still has sessions, doesn't answer."
            ) from error


async def _ignore(_: Any, __: list[int]) -> None:
    """Ignore a message: the old process sends no requests."""

"""The supervisor's worker pool: starts workers, sends them requests, and restarts those that
die."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.errors import ChannelLost, ProxyError
from ciphermq.proxy import limits
from ciphermq.proxy.ipc import MessagePipe, socket_pair
from ciphermq.proxy.messages import Begin, ToSupervisor

_log = get_logger("proxy.supervisor")

_WORKER: Final = "ciphermq.proxy.worker"

Beginning = Callable[[int], tuple[Begin, Sequence[int]]]
"""A function that takes a worker's index, and returns its first message and its descriptors."""
OnMessage = Callable[[int, Any], Awaitable[Any]]
OnDeath = Callable[[int], None]


class _WorkerSlot:
    """A position in the pool, which successive worker processes occupy."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.channel: MessagePipe | None = None
        self.process: asyncio.subprocess.Process | None = None
        self.watchdog: asyncio.Task[None] | None = None


PROXY_WORKER_START: Final = 30.0
"""How long a worker may take to start before the supervisor kills it. Half a second is usual."""

PROXY_WORKER_PAUSE: Final = 1.0
"""The delay before a worker is restarted, if it died soon after its start.

"Soon" means within `PROXY_WORKER_STEADY`.
"""

PROXY_WORKER_STEADY: Final = 10.0
"""If a worker dies after running for this many seconds, it is restarted without delay."""


class WorkerPool:
    """A fixed number of workers. Use it only from the event loop's thread."""

    def __init__(
        self, size: int, beginning: Beginning, on_message: OnMessage, on_death: OnDeath
    ) -> None:
        self.size = size
        self.restarts = 0
        """How often a worker was restarted."""
        self._beginning = beginning
        self._on_message = on_message
        self._on_death = on_death
        self._members = [_WorkerSlot(number) for number in range(size)]
        self._ending = asyncio.Event()

    async def start(self) -> None:
        """Start all workers. Raises `ProxyError` if one can't start."""
        loop = asyncio.get_running_loop()
        begun = [loop.create_future() for _ in self._members]
        for member, future in zip(self._members, begun, strict=True):
            member.watchdog = loop.create_task(self._keep_running(member, future))
        await asyncio.gather(*begun)

    def ask_all(
        self,
        question: Callable[[int], Any],
        descriptors: Callable[[int], Sequence[int]] = lambda _: (),
        max_wait: float | None = limits.PROXY_ANSWER_TIMEOUT,
    ) -> Awaitable[list[Any]]:
        """Ask every worker, and return the answers in the workers' order. The answer is None for a
        worker that is dead or dies meanwhile.

        All requests are sent before this returns. Raises `ProxyError` if a worker refuses or times
        out.
        """
        futures = {
            one: one.channel.ask(question(one.number), descriptors(one.number))
            for one in self._members
            if one.channel is not None
        }
        return self._answers(futures, max_wait)

    def kill(self) -> None:
        """Kill all workers without waiting, because this process ends now."""
        for member in self._members:
            self._kill(member)

    async def stop(self) -> None:
        """Kill all workers, and wait until they have exited. Idempotent."""
        self._ending.set()
        watchdogs = [one.watchdog for one in self._members if one.watchdog is not None]
        for member in self._members:
            if member.channel is not None:
                member.channel.close()
            self._kill(member)
        for watchdog in watchdogs:
            watchdog.cancel()
        await asyncio.gather(*watchdogs, return_exceptions=True)
        # Wait for the processes, because a worker's sockets and other resources are free only when
        # its process has ended.
        gone = [asyncio.ensure_future(one.process.wait()) for one in self._members if one.process]
        if gone:
            await asyncio.wait(gone, timeout=limits.PROXY_WORKER_KILL)

    async def _answers(
        self, futures: dict[_WorkerSlot, asyncio.Future[Any]], max_wait: float | None
    ) -> list[Any]:
        if futures:
            await asyncio.wait(futures.values(), timeout=max_wait)
        answers: list[Any] = []
        for member in self._members:
            future = futures.get(member)
            if future is None:
                answers.append(None)
                continue
            if not future.done():
                future.cancel()
                raise ProxyError(f"Worker {member.number + 1} doesn't answer.")
            try:
                answers.append(future.result())
            except ChannelLost:
                answers.append(None)
        return answers

    async def _keep_running(self, member: _WorkerSlot, begun: asyncio.Future[None]) -> None:
        """Start a worker, and restart it whenever it dies."""
        loop = asyncio.get_running_loop()
        failures = OutageLog(_log, None, worker=member.number + 1)
        while True:
            started = loop.time()
            try:
                await self._spawn(member)
            except Exception as error:  # noqa: BLE001 - nothing else would restart this worker
                if not begun.done():
                    begun.set_exception(ProxyError(f"A worker can't be started: {error}"))
                    return
                failures.error("worker can't be started", reason=str(error))
                self._kill(member)
                has_served = False
            else:
                has_served = True
                if not begun.done():
                    begun.set_result(None)
                elif member.process is not None:
                    _log.info("worker started", worker=member.number + 1, pid=member.process.pid)
            how = await self._wait_for_exit(member)
            if self._ending.is_set():
                return
            self.restarts += 1
            # A worker that was running has cut off its sessions, so its death is always news.
            if has_served:
                failures.end()
            failures.error("worker died, and is restarted", how=how)
            self._on_death(member.number)
            if loop.time() - started < PROXY_WORKER_STEADY:
                await asyncio.sleep(PROXY_WORKER_PAUSE)

    async def _spawn(self, member: _WorkerSlot) -> None:
        near, far = socket_pair()
        try:
            with far:
                member.process = await asyncio.create_subprocess_exec(
                    sys.executable,
                    "-m",
                    _WORKER,
                    str(far.fileno()),
                    pass_fds=(far.fileno(),),
                    stdin=asyncio.subprocess.DEVNULL,
                )
        except BaseException:
            near.close()
            raise

        async def handle(message: Any, _: list[int]) -> Any:
            return await self._on_message(member.number, message)

        channel = member.channel = MessagePipe(near, ToSupervisor, handle)
        # Don't await anything between building `Begin` and sending it. `Begin` holds the current
        # configuration, and any later change must reach the worker after `Begin` does.
        begin, descriptors = self._beginning(member.number)
        beginning = channel.ask(begin, descriptors)
        try:
            async with asyncio.timeout(PROXY_WORKER_START):
                await beginning
        except TimeoutError:
            raise ProxyError(
                f"it was not ready within {PROXY_WORKER_START:g} s. Check whether the machine or "
                "the container is short of CPU time or memory."
            ) from None

    @staticmethod
    def _kill(member: _WorkerSlot) -> None:
        if member.process is not None and member.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                member.process.kill()

    async def _wait_for_exit(self, member: _WorkerSlot) -> str:
        if member.process is None:
            return "it never started"
        code = await member.process.wait()
        if member.channel is not None:
            member.channel.close()
            member.channel = None
        return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"

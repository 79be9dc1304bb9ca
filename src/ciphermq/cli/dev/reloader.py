"""Runs one service, and starts it again when its code changes."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from typing import Any, Final

from ciphermq.cli.dev.changes import delete_bytecode
from ciphermq.cli.dev.keyboard import Keyboard
from ciphermq.cli.dev.local_deployment import LocalDeployment
from ciphermq.cli.dev.log import MergedLog
from ciphermq.cli.dev.process import DevProcess, started
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids

_ANSWER_TIMEOUT: Final = 10.0
"""Seconds to wait for a service's answer to a question from ``ciphermq dev``.

If a service doesn't say in time whether it has imported a changed file, it is restarted.
"""

_DEBUGGER_POLL: Final = 0.25


class ServiceReloader:
    """Restarts a running service if a file that it has imported changes.

    If the service has failed or is still being imported, we don't know which files it uses. A
    change to any source file then restarts it.
    """

    def __init__(
        self, target: str, deployment: LocalDeployment, log: MergedLog, keyboard: Keyboard
    ) -> None:
        self._keyboard = keyboard
        self._target = target
        self._deployment = deployment
        self._log = log
        self._changed: set[str] = set()
        self._has_changes = asyncio.Event()

    def note_changes(self, paths: set[str]) -> None:
        """Take note of changed source files."""
        self._changed |= paths
        self._has_changes.set()

    async def run(self) -> None:
        """Run until cancelled, and then stop the service."""
        show = partial(self._log.write, self._target)
        ask = partial(self._keyboard.ask, self._target)
        while True:
            self._take_changes()
            async with started(
                [self._target], self._deployment.environment(), show, ask
            ) as process:
                path = await self._supervise(process)
                if path is not None:
                    await self._wait_for_debugger(process)
                    self._note_restart(path)
            if path is None:
                self._log.note(
                    f"{self._target} has ended with status {process.ended.result()}: "
                    "it starts again when you save a Python file"
                )
                await self._has_changes.wait()
                self._note_restart(min(self._changed))

    async def _wait_for_debugger(self, process: DevProcess) -> None:
        """Wait until the developer has left the debugger.

        A restart would end the debugging session, and many editors save files automatically.
        """
        if await _is_debugged(process):
            self._log.note(f"{self._target} restarts when you leave the debugger")
            while await _is_debugged(process):  # noqa: ASYNC110 - it is another process
                await asyncio.sleep(_DEBUGGER_POLL)

    def _note_restart(self, path: str) -> None:
        self._log.note(f"{os.path.relpath(path)} has changed: restarting {self._target}")

    def _take_changes(self) -> list[str]:
        paths = sorted(self._changed)
        self._changed.clear()
        self._has_changes.clear()
        delete_bytecode(paths)
        return paths

    async def _supervise(self, process: DevProcess) -> str | None:
        """Give the service its identity, and wait until it must restart or has ended.

        Return the changed file that requires the restart, or None if the service has ended or can't
        get an identity.
        """
        loading = asyncio.create_task(process.receive())
        try:
            await self._wait_for_change(process.ended, loading)
            service = loading.result() if loading.done() else None
        finally:
            loading.cancel()
        if service is not None:
            try:
                await self._grant_access(process, service["name"], service["senders"])
            except CipherMQError as error:
                self._log.write(self._target, f"ciphermq: {error}")
                return None
        while True:
            await self._wait_for_change(process.ended)
            if process.ended.done():
                return None
            paths = self._take_changes()
            if path := (paths[0] if service is None else await _first_imported(process, paths)):
                return path

    async def _wait_for_change(self, *others: asyncio.Task[object]) -> None:
        """Wait until a file changes or one of `others` is done."""
        change = asyncio.create_task(self._has_changes.wait())
        try:
            await asyncio.wait([change, *others], return_when=asyncio.FIRST_COMPLETED)
        finally:
            change.cancel()

    async def _grant_access(self, process: DevProcess, name: str, senders: list[str]) -> None:
        clients = filter(ids.is_client_id, senders)  # patterns and groups get no identity
        await self._deployment.add_identities([name, *clients])
        process.send(
            {"identity": str(self._deployment.identity(name)), "url": self._deployment.url}
        )


async def _first_imported(process: DevProcess, paths: list[str]) -> str:
    answer: str | None = await _request(process, {"changed": paths})
    return paths[0] if answer is None else answer


async def _is_debugged(process: DevProcess) -> bool:
    if process.ended.done():
        return False
    return process.is_at_prompt or await _request(process, {"is_debugged": None}) is True


async def _request(process: DevProcess, message: object) -> Any:
    """Return the process's answer to `message`, or None if it gives none in time."""
    process.send(message)
    with suppress(TimeoutError):
        async with asyncio.timeout(_ANSWER_TIMEOUT):
            return await process.receive()
    return None

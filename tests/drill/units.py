"""A process under a supervisor that always restarts it, as systemd or Kubernetes would."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable
from typing import Final

import httpx

from drill.waiting import until

_RESTART_DELAY: Final = 2.0


class Unit:
    """One program, which serves its health checks and metrics at `address`."""

    def __init__(
        self,
        name: str,
        address: str,
        launch: Callable[[], subprocess.Popen[bytes]],
        http: httpx.AsyncClient,
    ) -> None:
        self.name, self.address = name, address
        self.holds = 0
        """How many events keep the program from being started."""
        self.exits = 0
        """How often the program has ended by itself."""
        self._launch, self._http = launch, http
        self._process: subprocess.Popen[bytes] | None = None
        self._start_at = 0.0

    def supervise(self) -> None:
        """Start the program if that is due."""
        if self.holds:
            return
        if self._process and self._process.poll() is not None:
            self.exits += 1
            self._process, self._start_at = None, time.monotonic() + _RESTART_DELAY
        if not self._process and time.monotonic() >= self._start_at:
            self._process = self._launch()

    def send(self, number: signal.Signals) -> None:
        """Send a signal, if the program runs."""
        if self._process:
            self._process.send_signal(number)

    def kill(self) -> None:
        """End the program with SIGKILL."""
        if self._process:
            self._process.kill()
            self._process.wait()
        self._process = None

    async def stop(self) -> None:
        """Send SIGTERM, and wait for the end. The caller has a hold."""
        if not (process := self._process):
            return

        async def has_ended() -> bool:
            return process.poll() is not None

        process.terminate()
        await until(has_ended, f"the end of {self.name} after SIGTERM")
        # uvicorn ends by the signal, and so does a program that is still importing.
        if self._process is process and process.returncode not in {0, -signal.SIGTERM}:
            self.exits += 1
        self._process = None

    async def is_ready(self) -> bool:
        """Whether its readiness check passes."""
        try:
            return (await self._http.get(f"http://{self.address}/health/ready")).is_success
        except httpx.TransportError:
            return False

    async def metrics(self) -> str:
        """Return its metrics in Prometheus' format; nothing if it doesn't answer."""
        try:
            return (await self._http.get(f"http://{self.address}/metrics")).raise_for_status().text
        except httpx.HTTPError:
            return ""

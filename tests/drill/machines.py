"""The machines of a production set-up as directories, and the commands that an operator types."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Final

from ciphermq.testing.processes import free_port
from drill.clocks import TICK, Clocks
from drill.installation import Installation
from drill.variants import UNCHANGED, Variant
from drill.waiting import TIMEOUT, DrillFailed
from support.user.systemd import USER

SERVICES: Final = ("shop", "billing", "shipping")
SUBSCRIPTION: Final = "shipping/topic:orders"
"""The queue in which shipping gets the shop's events."""
RETIRED: Final = "reports"
REVOKED: Final = "laptop"
"""Two runbooks remove an identity for good, and the shop needs all of its own."""

_CLIENTS: Final = (*SERVICES, RETIRED, REVOKED)


class CommandFailed(DrillFailed):
    """An operator's command has ended with an error."""


class Site:
    """The directories `ca`, `broker` and `app` below `root`, with their `logs`."""

    def __init__(self, directory: Path, variant: Variant = UNCHANGED) -> None:
        self.variant = variant
        directory.chmod(0o755)  # PostgreSQL's user reads the clocks
        self.clocks = Clocks(directory)
        self.root = directory / "round"
        self.ports = [free_port(), free_port()]
        """The broker's port, and that of a cluster's second server."""
        self._installation = Installation(directory / "venv")
        self._template = directory / "template"
        self._numbers = count()

    async def reset(self) -> None:
        """Go back to the end of the set-up, which runs only the first time."""
        self.clocks.reset()
        if self._template.exists():
            shutil.rmtree(self.root)
            shutil.copytree(self._template, self.root, symlinks=True)
        else:
            await self._set_up()
            shutil.copytree(self.root, self._template, symlinks=True)

    async def _set_up(self) -> None:
        self.root.mkdir(mode=0o700)
        for name in ("ca", "ca/backups", "broker", "broker/backups", "logs"):
            (self.root / name).mkdir()
        (self.root / "ca/ca.passphrase").write_text("a long random line\n")
        (self.root / "ca/ca.passphrase").chmod(0o600)
        self.variant.write_code(self.root / "app/code")
        secret = "--passphrase-file ca.passphrase"
        await self.do(f"ciphermq init --production --port {self.ports[0]} {secret}")
        await self.do(f"ciphermq identity add {' '.join(_CLIENTS)} {secret}")
        await self.do("rsync -a ciphermq/server queue.example.org:/etc/ciphermq/")
        for name in SERVICES:
            await self.do(f"ciphermq identity mount {name} {name}/identity --state {name}/state")
            await self.do(f"rsync -a --remove-source-files {name} {name}@app.example.org:")

    def note(self, text: str) -> None:
        """Add a line to the round's timeline."""
        with (self.root / "logs/timeline").open("a") as file:
            print(f"{self.clocks.elapsed:10.1f}  {text}", file=file)

    def start(
        self, words: Sequence[str], *, machine: str, log: str, environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        """Start a program on the machine `ca` or `broker`, or on that of a client."""
        variables = {**self.clocks.environment(machine), **environment}
        return self._installation.start(
            words, self._home(machine), variables, self.root / "logs" / log
        )

    async def do(self, command: str) -> str:
        """Run a line of the docs on the CA's machine, and return what it prints."""
        self.note(f"$ {command}")
        words, machine = shlex.split(command.replace("ssh -t", "ssh")), "ca"
        if words[0] == "rsync":
            self._copy(words[1:])
            return ""
        if words[0] == "ssh":
            machine, words = _machine(words[1]), words[2:]
        words = [str(self._path(machine, one)) if one[0] == "/" else one for one in words]
        if words[1:3] == ["service", "install"]:
            units = self._home(machine) / "units"
            units.mkdir(exist_ok=True)
            words += ["--directory", str(units), *(["--user", USER] if machine == "broker" else [])]
        return await self._run(words, machine)

    async def _run(self, words: list[str], machine: str) -> str:
        log = self.root / f"logs/command-{next(self._numbers)}"
        process = self.start(["env", *words], machine=machine, log=log.name, environment={})
        deadline = time.monotonic() + TIMEOUT
        try:
            while process.poll() is None and time.monotonic() < deadline:
                await asyncio.sleep(TICK / 2)
        finally:
            process.kill()
        status, output = process.wait(), log.read_text()
        log.unlink()
        for line in output.splitlines()[:20]:
            self.note(f"    {line}")
        if status:
            raise CommandFailed(f"`{shlex.join(words)}` ended with {status}: {output}")
        return output

    def _copy(self, arguments: list[str]) -> None:
        places = [one.rpartition(":") for one in arguments if not one.startswith("-")]
        *sources, target = [self._path(_machine(host), path) for host, _, path in places]
        for source in sources:
            if "--remove-source-files" in arguments:
                source.rename(target / source.name)
            elif source.is_dir():
                shutil.copytree(source, target / source.name)
            else:
                shutil.copy(source, target)

    def _home(self, machine: str) -> Path:
        return self.root / ("app" if machine in _CLIENTS else machine)

    def _path(self, machine: str, path: str) -> Path:
        short = path.removeprefix("/etc/ciphermq").removeprefix("/var")
        return self._home(machine) / short.lstrip("/")


def _machine(host: str) -> str:
    return {"": "ca", "queue.example.org": "broker"}.get(host) or host.partition("@")[0]

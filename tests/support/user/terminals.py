"""Runs a guide's commands and programs as its reader would: as processes in one directory."""

from __future__ import annotations

import os
import shlex
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Self

from support import waiting
from support.machine.consoles import OWN_CONSOLE, ask_to_stop

# Processes start slowly under Wine.
TIMEOUT: Final = waiting.scaled(400) if sys.platform == "win32" else waiting.TIMEOUT
_PROGRAMS: Final = {"ciphermq": [sys.executable, "-m", "ciphermq"], "python": [sys.executable]}


class Terminal:
    """One command line, or one Python program if `text` has several lines."""

    def __init__(self, text: str, log: Path, environment: Mapping[str, str]) -> None:
        words = ["python", "-c", text] if "\n" in text else shlex.split(text, comments=True)
        piped = ""
        if words[0] == "echo":
            _, piped, _, *words = words
        self._out, self._err = log.with_suffix(".out"), log.with_suffix(".err")
        (source := log.with_suffix(".in")).write_text(piped and f"{piped}\n")
        with source.open() as stdin, self._out.open("w") as out, self._err.open("w") as err:
            self.process = subprocess.Popen(
                _PROGRAMS.get(words[0], words[:1]) + words[1:],
                cwd=log.parent,
                env={**os.environ, "PYTHONUNBUFFERED": "1", **environment},
                stdin=stdin,
                stdout=out,
                stderr=err,
                **OWN_CONSOLE,
            )

    @property
    def output(self) -> str:
        """The standard output so far."""
        return self._out.read_text()

    @property
    def raw_output(self) -> bytes:
        """The bytes of the standard output so far."""
        return self._out.read_bytes()

    @property
    def screen(self) -> str:
        """The standard output and the log so far."""
        return self.output + self._err.read_text(errors="replace")

    def until(self, condition: Callable[[], object]) -> None:
        """Wait for something that this process brings about."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert self.process.poll() is None or condition(), self.screen
            assert time.monotonic() < deadline, self.screen
            time.sleep(0.05)

    def shows(self, text: str) -> Self:
        self.until(lambda: text in self.screen)
        return self

    def wait(self, status: int = 0) -> str:
        assert self.process.wait(TIMEOUT) == status, self.screen
        return self.output

    def stop(self) -> str:
        """Send SIGTERM (on Windows: Ctrl-C), expect a clean exit, and return the output."""
        ask_to_stop(self.process)
        return self.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Terminals:
    """The processes in one directory, which end with the block."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self.directory = directory
        self._environment = environment
        self._started: list[Terminal] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for terminal in self._started:
            terminal.kill()

    def save(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text, encoding="utf-8")

    def start(self, text: str, **environment: str) -> Terminal:
        log = self.directory / f"terminal-{len(self._started)}"
        self._started.append(Terminal(text, log, {**self._environment, **environment}))
        return self._started[-1]

    def run(self, text: str, **environment: str) -> str:
        """Run to a successful end, and return the standard output."""
        return self.start(text, **environment).wait()

    def rows(self, database: str, table: str) -> list[Any]:
        """Return a table of a SQLite file in the directory."""
        with closing(sqlite3.connect(self.directory / database, timeout=TIMEOUT)) as db:
            return db.execute(f"SELECT * FROM {table}").fetchall()

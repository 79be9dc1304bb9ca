"""Runs a `ciphermq` command at a terminal, to test its interactive prompts."""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from support.waiting import TIMEOUT

_COMMAND = """\
import fcntl, sys, termios
fcntl.ioctl(2, termios.TIOCSCTTY, 0)
from {module} import main
main()
"""


class Terminal:
    """One run of the command, with a terminal for its input, output and errors."""

    def __init__(
        self,
        *words: object,
        cwd: Path,
        env: Mapping[str, str] | None = None,
        module: str = "ciphermq.cli.main",
        source: Path | None = None,
    ) -> None:
        """If `source` is given, standard input comes from there and not from the terminal."""
        self._ours, theirs = os.openpty()
        given = os.open(source, os.O_RDONLY) if source else os.dup(theirs)
        self._process = subprocess.Popen(
            [sys.executable, "-c", _COMMAND.format(module=module), *map(str, words)],
            stdin=given,
            stdout=theirs,
            stderr=theirs,
            cwd=cwd,
            env={**os.environ, "PYTHONUNBUFFERED": "", **(env or {})},
            start_new_session=True,
        )
        os.close(theirs)
        os.close(given)
        self.output = ""
        self._seen = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self.close()

    def expect(self, text: str, seconds: float = TIMEOUT) -> None:
        """Wait until `text` is printed, after what was expected before."""
        deadline = time.monotonic() + seconds
        while (at := self.output.find(text, self._seen)) < 0:
            assert self._read(deadline - time.monotonic()), f"no {text!r} in {self.output!r}"
        self._seen = at + len(text)

    def type(self, text: str, *, hidden: bool = False) -> None:
        """Type a line. With `hidden`, first wait until the command has turned off the echo."""
        import termios  # late, so that Windows can import the files with such tests

        while hidden and termios.tcgetattr(self._ours)[3] & termios.ECHO:
            time.sleep(0.01)
        os.write(self._ours, f"{text}\n".encode())

    def close(self) -> None:
        """Close the terminal, as a person closes its window."""
        if self._ours >= 0:
            os.close(self._ours)
            self._ours = -1

    def wait(self, seconds: float = TIMEOUT) -> int:
        """The exit status, once it has ended."""
        deadline = time.monotonic() + seconds
        while self._ours >= 0 and self._read(deadline - time.monotonic()):
            pass
        return self._process.wait(max(0.1, deadline - time.monotonic()))

    def _read(self, seconds: float) -> bool:
        if not select.select([self._ours], [], [], max(0.0, seconds))[0]:
            return False
        try:
            data = os.read(self._ours, 4096)
        except OSError:  # the other side has gone
            return False
        self.output += data.decode()
        return bool(data)

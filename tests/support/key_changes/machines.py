"""A deployment's machines as directories, on which the manual's commands run in this process."""

from __future__ import annotations

import io
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest

from ciphermq._common import clock
from ciphermq.cli.main import run
from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.keystore.passphrase import seal
from support.user import pages, runbooks

PASSPHRASE: Final = "a long random line"
"""The passphrase of the CA, and of every identity."""

CA: Final = "ca"
"""The CA's machine. Each other machine is named after its client."""


class Machines:
    """The directories under `root`. Each one is the home of the user who works on that machine."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._fingerprint = ""

    def follow(self, page: str | Path, heading: str, *, client: str = "billing") -> None:
        """Run the commands under a heading, for `client` where the page has `billing`."""
        commands = pages.commands(page, heading)
        assert commands, f"{heading!r} has no commands"
        for command in commands:
            self.do(command.replace("billing", client))

    def do(self, command: str, on: str = CA) -> str:
        """Run a command line, and return its output. A comment may name another machine."""
        if named := re.search(r"# on (\w+)'s machine", command):
            on = named[1]
        if " && " in command:
            return "".join(self.do(part, on) for part in command.split(" && "))
        words = shlex.split(command.replace("FINGERPRINT", self._fingerprint), comments=True)
        return self._run(words, on)

    def _run(self, words: list[str], on: str) -> str:
        home = self.root / on
        match words:
            case ["ssh", "-t", *rest]:
                return self._run(["ssh", *rest], on)
            case ["ssh", login, *rest]:
                return self._run(rest, login.partition("@")[0])
            case ["rsync", "-a", "--remove-source-files", source, target]:
                _move_files(self._place(source, on), self._place(target, on))
            case ["cp", source, target]:
                shutil.copy(home / source, home / target)
            case ["mv", source, target]:
                shutil.move(home / source, home / target)
            case ["mkdir", path]:
                (home / path).mkdir()
            case ["chmod", *_]:
                subprocess.run(words, cwd=home, check=True)
            case ["rm", "-rf", path]:
                shutil.rmtree(home / path, ignore_errors=True)
            case _:
                return self._ciphermq(words, home)
        return ""

    def _place(self, word: str, on: str) -> Path:
        remote = re.fullmatch(r"(\w+)@[\w.]+:(.*)", word)
        return self.root / remote[1] / remote[2] if remote else self.root / on / word

    def _ciphermq(self, words: list[str], home: Path) -> str:
        start = words.index("ciphermq")
        output, errors = io.StringIO(), io.StringIO()
        with (
            pytest.MonkeyPatch.context() as patch,
            redirect_stdout(output),
            redirect_stderr(errors),
        ):
            patch.chdir(home)
            patch.setattr(passphrase, "seal", _seal_cheaply)
            for variable in ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_IDENTITY_PASSPHRASE"):
                patch.setenv(variable, PASSPHRASE)
            for assignment in words[:start]:
                patch.setenv(*assignment.split("="))
            status = run(words[start + 1 :])
        assert status == 0, f"{shlex.join(words)}: {errors.getvalue()}"
        self._fingerprint = runbooks.fingerprint_in(output.getvalue()) or self._fingerprint
        return output.getvalue()


def _move_files(source: Path, folder: Path) -> None:
    """Do what `rsync --remove-source-files` does, which leaves the empty directories behind."""
    if source.is_dir():
        (folder / source.name).mkdir(exist_ok=True)
        shutil.copymode(source, folder / source.name)
        for each in source.iterdir():
            _move_files(each, folder / source.name)
    else:
        source.replace(folder / source.name)


def _seal_cheaply(phrase: bytes, secret: bytes, label: bytes, cost: object = None) -> bytes:
    return seal(phrase, secret, label, passphrase.CHEAP)


@contextmanager
def clock_moved(seconds: float) -> Iterator[None]:
    """Move this process's clocks by so many seconds more. TLS keeps the real time."""
    former = clock.source
    source = SimpleNamespace(**vars(time))
    source.time_ns = lambda: former.time_ns() + round(seconds * 10**9)
    source.time = lambda: former.time() + seconds
    source.monotonic = lambda: former.monotonic() + seconds
    source.clock_gettime_ns = lambda its: former.clock_gettime_ns(its) + round(seconds * 10**9)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "source", source)
        yield

"""SoftHSM in a test's own folder: a token that Debian's own tools see too.

Each test gets a copy of the module. The loader treats the copy as a different module, with its own
state, configuration and owner thread. So no test sees another's token, in whatever order they run.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.session import thread_of
from ciphermq.crypto.keystore.pkcs11.token import Token
from support.waiting import TIMEOUT

PIN = "271828"
SO_PIN = "31415926"
_PLACES = ("/usr/lib/softhsm", "/usr/lib64/softhsm", "/usr/lib", "/usr/local/lib/softhsm")
_number = itertools.count()


def installed() -> Path | None:
    """SoftHSM's module on this machine, if it and the tools are there."""
    if shutil.which("softhsm2-util") is None or shutil.which("pkcs11-tool") is None:
        return None
    found = (Path(place, "libsofthsm2.so") for place in _PLACES)
    return next((path for path in found if path.is_file()), None)


def require() -> Path:
    """Return the module's path. If it is missing, skip the test, except in CI."""
    module = installed()
    if module is None and os.environ.get("CI") == "true":
        pytest.fail("SoftHSM and opensc are missing: tests/services installs them")
    if module is None:
        pytest.skip("needs softhsm2 and opensc (Debian: apt install softhsm2 opensc)")
    return module


class SoftHsm:
    """One SoftHSM with one token, in a folder."""

    def __init__(self, directory: Path, *, label: str = "test token") -> None:
        self.directory = directory
        self.tokens = directory / "tokens"
        self.tokens.mkdir(parents=True)
        self.config = directory / "softhsm2.conf"
        self.config.write_text(
            f"directories.tokendir = {self.tokens}\nobjectstore.backend = file\nlog.level = ERROR\n"
        )
        self.module = directory / f"libsofthsm2-{next(_number)}.so"
        shutil.copyfile(require(), self.module)
        self.label = label
        self.environment = {"SOFTHSM2_CONF": str(self.config)}
        self.init_token(label)

    @property
    def address(self) -> TokenAddress:
        """Where the token is."""
        return TokenAddress(str(self.module), self.label)

    def call_counts(self) -> dict[str, int]:
        """Return how many calls this process has made through the token's module, by operation."""
        with thread_of(self.token().address.module).calls.lock() as calls:
            return dict(calls)

    def token(self, pin: str = PIN, **options: float) -> Token:
        """The token, as the program uses it."""
        return Token(self.address, Pin(pin), **options)

    def init_token(self, label: str) -> None:
        """Add a token. Only processes that load the module afterwards see it."""
        self._run(
            "softhsm2-util", "--module", self.module, "--init-token", "--free", "--label", label,
            "--pin", PIN, "--so-pin", SO_PIN,
        )  # fmt: skip

    def plug_in(self, label: str) -> None:
        """One more token, which this process sees at once."""
        self.init_token(label)
        thread_of(str(self.module)).do(lambda owner: owner.reinitialise())

    def tool(self, *words: object) -> str:
        """What ``pkcs11-tool`` prints, logged in on the token."""
        login = ("--token-label", self.label, "--login", "--pin", PIN)
        return self._run("pkcs11-tool", "--module", self.module, *login, *words)

    def make_ec(self, key_id: str, *, label: str = "by pkcs11-tool") -> None:
        """Create a P-256 key with ``pkcs11-tool``."""
        self.tool(
            "--keypairgen", "--key-type", "EC:prime256v1", "--id", key_id, "--label", label,
            "--usage-derive", "--usage-sign",
        )  # fmt: skip

    def make_rsa(self, key_id: str, bits: int = 2048) -> None:
        """Create an RSA key with ``pkcs11-tool``."""
        self.tool(
            "--keypairgen", "--key-type", f"rsa:{bits}", "--id", key_id, "--label", "rsa",
            "--usage-decrypt",
        )  # fmt: skip

    def import_key(self, file: Path, key_id: str) -> None:
        """Import a PKCS#8 key with SoftHSM's own tool."""
        self._run(
            "softhsm2-util", "--module", self.module, "--import", file, "--token", self.label,
            "--label", "imported", "--id", key_id, "--pin", PIN,
        )  # fmt: skip

    def pull_out(self) -> None:
        """Unplug the token for processes that start from now on."""
        self.tokens.rename(self.directory / "in a pocket")

    def put_back(self) -> None:
        """Undo `pull_out`."""
        (self.directory / "in a pocket").rename(self.tokens)

    def _run(self, *words: object) -> str:
        done = subprocess.run(
            [str(word) for word in words],
            env={**os.environ, **self.environment},
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{words[0]}: {done.stdout}{done.stderr}"
        return done.stdout


def make_softhsm(directory: Path, monkeypatch: pytest.MonkeyPatch) -> SoftHsm:
    """A SoftHSM that this process uses when it loads the module."""
    made = SoftHsm(directory)
    for name, value in made.environment.items():
        monkeypatch.setenv(name, value)
    return made

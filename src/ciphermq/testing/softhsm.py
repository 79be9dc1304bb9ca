"""Makes a SoftHSM token in its own directory, for the demo and the benchmarks on machines without a
hardware security module (HSM).

SoftHSM keeps its keys in files, so it protects nothing. It is used exactly like a real HSM.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Final

from ciphermq._common import disk
from ciphermq._common.presence import is_file
from ciphermq.crypto.keystore.pkcs11 import library
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import Unfinished, UsageError
from ciphermq.identity.tokens import TokenPlan

_TOOL: Final = "softhsm2-util"
_CONFIG_VARIABLE: Final = "SOFTHSM2_CONF"


class SoftToken:
    """A SoftHSM token whose files are in `directory`. This process and its children can use it."""

    def __init__(self, directory: Path, label: str = "CipherMQ") -> None:
        """Make the token. Raises `UsageError` if SoftHSM is not installed."""
        module = _find_module()
        if module is None:
            raise UsageError(
                "SoftHSM is not installed here: install it (Debian: apt install softhsm2), or run "
                "this without a token"
            )
        disk.make_private_directory(directory / "tokens")
        config = directory / "softhsm2.conf"
        config.write_text(
            f"directories.tokendir = {directory / 'tokens'}\nobjectstore.backend = file\n"
            "log.level = ERROR\n"
        )
        os.environ[_CONFIG_VARIABLE] = str(config)
        self.pin_file = directory / "pin"
        self.token = _make(TokenAddress(module, label), self.pin_file)

    def plan(self, *, signing: bool = False) -> TokenPlan:
        """Return the options for creating an identity that keeps its receiving key on the token.

        With `signing`, the certificate's key is kept on the token too.
        """
        return TokenPlan(token=self.token, pin_source=f"file:{self.pin_file}", signing=signing)


def _make(address: TokenAddress, pin_file: Path) -> Token:
    # The program that creates the token takes the PIN on its command line, which every user can
    # read. So create the token with a throwaway PIN, and then change it to the final one.
    first, final = (Pin(secrets.token_hex(16)) for _ in range(2))
    words = ["--init-token", "--free", "--label", address.label]
    words += ["--pin", first.reveal(), "--so-pin", secrets.token_hex(16)]
    made = subprocess.run(  # noqa: S603 - words of our own, no shell
        [_TOOL, "--module", address.module, *words],
        capture_output=True,
        text=True,
        check=False,
    )
    if made.returncode:
        raise Unfinished(f"{_TOOL} could not make a token: {made.stdout}{made.stderr}")
    Token(address, first).change_pin(final)
    disk.write_file(pin_file, final.reveal().encode() + b"\n")
    return Token(address, final)


def _find_module() -> str | None:
    tool = shutil.which(_TOOL)
    if tool is None:
        return None
    # Package managers such as Homebrew install under a prefix of their own. So also look for the
    # library under the prefix in which the SoftHSM program was found.
    beside_tool = Path(tool).resolve().parent.parent / "lib/softhsm/libsofthsm2.so"
    return next(filter(_is_softhsm, [*library.KNOWN_MODULES, str(beside_tool)]), None)


def _is_softhsm(path: str) -> bool:
    return "softhsm" in Path(path).name and is_file(Path(path))

"""A token's PIN and where it comes from.

Configurations get copied, shown and backed up, so they never contain the PIN itself. They name its
source instead: ``env:NAME``, ``file:PATH`` or ``prompt``.
"""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import Final

from ciphermq._common import disk, limits, textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq.errors import ConfigError, PinError, UsageError

MAX_PIN: Final = 64
"""The maximum length of a token's PIN, in bytes. Smart cards allow 6 to 16 characters."""


VARIABLE: Final = "CIPHERMQ_PIN"
PROMPT: Final = "prompt"
_ENVIRONMENT: Final = "env:"
_FILE: Final = "file:"


class Pin:
    """A PIN that appears in no log or traceback."""

    __slots__ = ("_value",)

    @holds_secrets
    def __init__(self, value: str) -> None:
        """Store the PIN without the surrounding white space that files and secret stores add.

        The white space would make the PIN wrong, and a token locks itself after a few wrong PINs.
        Raises `PinError` for a value that no token accepts.
        """
        if not isinstance(value, str):
            raise UsageError(f"a PIN is a str, not {type(value).__name__}: put it in quotes")
        value = value.removeprefix(textfile.MARK).strip()
        if not 0 < len(value.encode()) <= MAX_PIN or not value.isprintable():
            raise PinError(f"a PIN has 1 to {MAX_PIN} bytes, all of them printable")
        self._value = value

    def reveal(self) -> str:
        """Return the PIN as plain text. Pass the result only to the PKCS#11 module."""
        return self._value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pin) and self._value == other._value

    def __hash__(self) -> int:
        # `Pin` must be hashable, because the PINs that a token has refused are remembered as keys
        # of a dict. Plain strings are not used as those keys, since a traceback could show them.
        return hash(self._value)

    def __repr__(self) -> str:
        return "<a PIN>"

    def __reduce__(self) -> str:
        raise TypeError("a PIN is not stored")


def check_source(source: str, where: str) -> str:
    """Return `source` if it is a valid source for a PIN.

    Otherwise raise `ConfigError`, whose message begins with `where`.
    """
    for prefix in (_ENVIRONMENT, _FILE):
        if source.startswith(prefix) and source != prefix and source.isprintable():
            return source
    if source != PROMPT:
        raise ConfigError(
            f'{where}: the PIN\'s source must be "env:NAME", "file:PATH" or "prompt" (never the '
            "PIN itself)"
        )
    return source


def read(source: str, base: Path) -> Pin:
    """Read the PIN from `source`. A relative path is resolved against `base`.

    Only the command-line tools can prompt the user. So for the source ``prompt``, this function
    reads $CIPHERMQ_PIN instead. Raises `PinError` if there is no PIN, and `IdentityError` for a
    file that other users may read.
    """
    if source.startswith(_FILE):
        return read_file(textfile.written_path(source.removeprefix(_FILE), base))
    name = source.removeprefix(_ENVIRONMENT) if source.startswith(_ENVIRONMENT) else VARIABLE
    found = from_environment(name)
    if found is None:
        hint = "" if name != VARIABLE else ", or at the prompt of a command at a terminal"
        raise PinError(f"the token's PIN is missing: give it in ${name}{hint}")
    return found


@holds_secrets
def from_environment(name: str = VARIABLE) -> Pin | None:
    """Return the PIN in the environment variable `name`, or None if the variable is not set.

    Raises `PinError` if the value is not a valid PIN.
    """
    value = os.environ.get(name)
    if value is None:
        return None
    try:
        return Pin(value)
    except PinError as error:
        state = "holds no PIN" if value.strip() else "is empty"
        raise PinError(f"${name} {state}: {error}") from None


@holds_secrets
def read_file(path: Path) -> Pin:
    """Return the PIN in the file's first non-blank line.

    Raises `IdentityError` if the file can't be read, or if its permissions are too wide.
    """
    content = disk.read_private(path, limit=limits.MAX_KEY_FILE)
    try:
        return Pin(textfile.first_line(io.StringIO(textfile.decode(content), newline=None)))
    except UnicodeDecodeError:
        raise PinError(f"{path} holds no PIN: its first line is not text") from None

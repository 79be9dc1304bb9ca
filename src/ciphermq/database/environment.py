"""The settings that libpq adds to an address, from a service file and from environment variables.

asyncpg reads only some of these settings, and silently ignores the others.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from ciphermq._common import textfile
from ciphermq.errors import UsageError

_READ_BY_ASYNCPG: Final = (
    "dbname", "gsslib", "host", "krbsrvname", "passfile", "password", "port",
    "ssl_max_protocol_version", "ssl_min_protocol_version", "sslcert", "sslcrl", "sslkey",
    "sslmode", "sslnegotiation", "sslrootcert", "target_session_attrs", "user",
)  # fmt: skip
_READ_ONLY_BY_LIBPQ: Final = (
    "channel_binding", "gssdelegation", "gssencmode", "hostaddr", "min_protocol_version", "options",
    "require_auth", "requirepeer", "requiressl", "service", "sslcertmode", "sslcrldir", "sslsni",
)  # fmt: skip


def defaults(service: str | None, *, libpq: bool) -> dict[str, tuple[str, str]]:
    """Return each default setting's value, and where the value comes from.

    `service` is the service that the address names, if any. `libpq` is False if the application
    uses asyncpg.
    """
    found = {}
    for name in _READ_BY_ASYNCPG + (_READ_ONLY_BY_LIBPQ if libpq else ()):
        variable = "PGDATABASE" if name == "dbname" else "PG" + name.replace("_", "").upper()
        if value := os.environ.get(variable):
            found[name] = value, f"${variable}"
    if service := service or found.get("service", ("", ""))[0]:
        found |= _service(service)
    return found


def _service(name: str) -> dict[str, tuple[str, str]]:
    for path, required in _service_files():
        try:
            data = textfile.read_config(path)
        except OSError as error:
            if not required and not os.path.exists(path):  # noqa: PTH110 - this one never raises
                continue
            raise UsageError(f"the service file {path} can't be read: {error.strerror}") from None
        text = data.decode(textfile.encoding_of(data), errors="replace")
        lines = [line.strip() for line in text.split("\n")]
        for at, line in enumerate(lines, 1):
            if line.startswith(f"[{name}]"):
                return _section(lines, at, path)
    raise UsageError(
        "the database's `service` is in none of $PGSERVICEFILE, ~/.pg_service.conf and "
        "$PGSYSCONFDIR/pg_service.conf"
    )


def _service_files() -> Iterator[tuple[Path, bool]]:
    if named := os.environ.get("PGSERVICEFILE"):
        yield Path(named), True
    else:
        with suppress(RuntimeError):  # the user has no home directory
            yield Path.home() / ".pg_service.conf", False
    if directory := os.environ.get("PGSYSCONFDIR"):
        yield Path(directory, "pg_service.conf"), False


def _section(lines: list[str], start: int, path: Path) -> dict[str, tuple[str, str]]:
    # We don't use `configparser`, because its rules differ from libpq's. In libpq, the first of two
    # values for a name counts, and a line never continues the previous one.
    found: dict[str, tuple[str, str]] = {}
    for number, line in enumerate(lines[start:], start + 1):
        if line.startswith("["):
            break
        if line and not line.startswith(("#", ";")):
            name, equals, value = map(str.strip, line.partition("="))
            if not equals or name == "service":
                raise UsageError(f"line {number} of {path} is not a setting of a service")
            name = "dbname" if name == "database" else name  # asyncpg's name for it
            found.setdefault(name, (value, f"line {number} of {path}"))
    return found

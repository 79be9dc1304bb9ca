"""Parses the server settings that an address requests, by PostgreSQL's rules."""

from __future__ import annotations

import re
import string
from collections.abc import Mapping
from typing import Final

_WORD: Final = re.compile(r"(?:\\.|[^\s\\])+", re.DOTALL | re.ASCII)
_SCHEMA: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)', re.ASCII)
_LOWER: Final = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_NAME_BYTES: Final = 63


def requested(options: str, server_settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in libpq's `options` and asyncpg's `server_settings`, by lower-case
    name."""
    direct = {name.lower(): value for name, value in server_settings.items()}
    escaped = _WORD.findall(direct.pop("options", options))
    words = (re.sub(r"\\(.)", r"\1", word, flags=re.DOTALL) for word in escaped)
    found = {}
    for word in words:
        # Words without these prefixes are meant for a proxy, such as Neon's `endpoint=`.
        if word.startswith(("-c", "--")):
            name, _, value = (word[2:] or next(words, "")).partition("=")
            found[name.lower().replace("-", "_")] = value
    return found | direct


def schemas_of(search_path: str, role: str) -> list[str]:
    """Return the schemas in a search path, with ``$user`` replaced by `role`."""
    names = (
        quoted.replace('""', '"') or plain.translate(_LOWER)
        for quoted, plain in _SCHEMA.findall(search_path)
    )
    return [role if name == "$user" else truncated(name) for name in names]


def truncated(name: str) -> str:
    """Truncate a name to the length that PostgreSQL keeps."""
    return name.encode()[:_NAME_BYTES].decode(errors="ignore")

"""Writes the keys and values of TOML, for files that may have very many entries.

`tomlkit` quotes and escapes. It doesn't build the tables and lists, because it takes quadratic time
for them: `tomlkit.dumps` needs seconds for a table of 4,000 keys. It is imported late, because most
commands write no TOML.
"""

from __future__ import annotations

from typing import Any


def toml_key(key: str) -> str:
    """Return `key`, in quotes if it needs them."""
    import tomlkit

    return tomlkit.key(key).as_string()


def toml_value(value: Any) -> str:
    """Return `value` as TOML on one line."""
    import tomlkit

    if isinstance(value, dict):
        members = (f"{toml_key(key)} = {toml_value(each)}" for key, each in value.items())
        return f"{{ {', '.join(members)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    item: tomlkit.items.Item = tomlkit.item(value)
    return item.as_string()

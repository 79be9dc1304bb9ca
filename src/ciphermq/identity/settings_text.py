"""Changes the values in the text of ``identity.toml``, and keeps its comments and its order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import tomlkit
from tomlkit.items import Item, Table, Whitespace


def edited(text: str, values: Mapping[str, Any], needed: Mapping[str, Any]) -> str:
    """Return the valid TOML `text` with its settings updated to `values`.

    A setting that is missing from `text` is added only if it is in `needed`. In `values`, a dict
    stands for a section, and None removes the setting, whose comments move to the end of the text.
    """
    document = tomlkit.parse(text.replace("\r\n", "\n"))
    comments = _update(document, values, needed)
    return "\n".join([document.as_string().rstrip("\n"), *filter(None, comments), ""])


def _update(
    table: MutableMapping[str, Any], values: Mapping[str, Any], needed: Mapping[str, Any]
) -> list[str]:
    """Update `table` as `edited` describes, and return the comments of the removed settings."""
    comments: list[str] = []
    for key in [key for key in table if values.get(key) is None]:
        comments += _comments(table.pop(key))
    for key, value in values.items():
        if isinstance(value, dict):
            comments += _update(table.setdefault(key, {}), value, needed[key])
        elif value is not None and (key in table or key in needed) and table.get(key) != value:
            table[key] = value
    return comments


def _comments(item: object) -> Iterator[str]:
    if isinstance(item, Item) and not isinstance(item, Whitespace):
        yield item.trivia.comment
    if isinstance(item, Table):
        for _, member in item.value.body:
            yield from _comments(member)

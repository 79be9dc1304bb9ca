"""Finds out which PostgreSQL settings a statement may change, directly or through functions.

Calls that share a transaction must not inherit each other's settings. We can't simply run ``RESET
ALL`` between calls. It would cost each call a round trip. It would also drop the custom settings
that a pool's hook has made, such as ``app.region``, and PostgreSQL can't list those for us to set
again. So settings are restored by name. Whenever the analysis is in doubt, it reports `UNKNOWN`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from ciphermq.database.guard import code_of

UNKNOWN: Final = "?"
"""Reported in place of a setting's name if a statement may leave state behind that we can't
restore, such as a temporary table.
"""

_CACHED_LENGTH: Final = 4096
_WORD: Final = re.compile(r"\w+")
_VERB: Final = re.compile(r"(?:^|;)[\s(]*([^\s(;]+)")
_PLAIN_VERBS: Final = frozenset((
    "call", "delete", "insert", "lock", "merge", "notify", "release", "reset", "rollback",
    "savepoint", "select", "set", "show", "table", "truncate", "update", "values", "with",
))  # fmt: skip
_GAP: Final = r"(?:\s|--[^\n]*|/\*.*?\*/)*+"
_SET: Final = r"""(?:re)?set\b\s*(?:(?:local|session)\s+)?+
    (?: (role|time\s+zone|schema)\s | ([\w."]+)(?:\s*=|\s+to\b) )?"""
_STATEMENT_SETS: Final = re.compile(rf"(?:^|;){_GAP}{_SET}", re.S | re.X)
_FUNCTION_SETS: Final = re.compile(
    rf"""(?: (?:^|;|\b(?:begin|else|loop|then)\b){_GAP}
    | (?:['$]|\\n)\s*(?= (?:re)?set\s+(?:local|session|role|all)\b | set\s+[\w."]+(?:\s*=|\s+to\b) )
    | \b(?:execute|format)[\s(]*(?:e?'|\$\w*\$)\s* ){_SET}""",
    re.S | re.X,
)
_SET_CONFIG: Final = re.compile(r"\bset_config\b(?:\s*\(\s*'([\w.]+)'\s*(?:::\s*text\s*)?,)?")
_OTHER_STATE: Final = re.compile(
    r"\b(?:create|into)\s+(?:\w+\s+)?(?:temp|temporary|pg_temp)\b|\bupdate\s+\S*pg_settings\b"
)
_HIDDEN_STATEMENT: Final = re.compile(
    r"(?:;|\b(?:begin|else|in|for|loop|query|then))"
    + _GAP
    + r"execute\b(?![\s(]*(?:[\w.]*format[\s(]*)?(?:e?'|\$\w*\$)[\s(]*[a-z])",
    re.S,
)
"""Matches an ``EXECUTE`` of dynamic SQL in a function's source, which could change any setting. It
doesn't match if the SQL begins with a string literal, because we can analyse that.
"""
_ALIASES: Final = {"role": "role", "time": "timezone", "sche": "search_path"}


class StatementChanges(NamedTuple):
    """The changes that a statement leaves behind for later statements."""

    settings: frozenset[str]
    savepoints: int
    """How many savepoints the statement creates, minus how many it releases."""


def _names(text: str, sets: re.Pattern[str]) -> set[str]:
    found = {name or UNKNOWN for name in _SET_CONFIG.findall(text)}
    for alias, name in sets.findall(text):
        found.add(_ALIASES.get(alias[:4]) or name.replace('"', "") or UNKNOWN)
    return found | {UNKNOWN} if _OTHER_STATE.search(text) else found


class SettingChanges:
    """Predicts which settings a SQL statement may change, including through the database functions
    that it calls. Threads may share this object.
    """

    def __init__(self, functions: Iterable[tuple[str, str, bool]] = ()) -> None:
        """Analyse the database's `functions`. Each item has the function's name, its source, and
        whether another object, such as a trigger or a view, depends on it.
        """
        changes: dict[str, set[str]] = {}
        words: dict[str, set[str]] = {}
        implicit = set()
        for given, source, has_dependants in functions:
            name = given.lower()
            changes.setdefault(name, set()).update(_names(source.lower(), _FUNCTION_SETS))
            if _HIDDEN_STATEMENT.search(source.lower()):
                changes[name].add(UNKNOWN)
            words.setdefault(name, set()).update(_WORD.findall(source.lower()))
            if has_dependants or not _WORD.fullmatch(name):
                implicit.add(name)
        changed = [name for name, names in changes.items() if names]
        while changed:
            callee = changed.pop()
            for caller, used in words.items():
                if callee in used and not changes[callee] <= changes[caller]:
                    changes[caller] |= changes[callee]
                    changed.append(caller)
        self._functions = {name: names for name, names in changes.items() if names}
        self._always = {each for name in implicit for each in changes[name]}
        """Settings that any statement may change, because triggers, views, defaults and policies
        call functions that the statement doesn't name.
        """
        self.opaque = min((name for name in implicit if UNKNOWN in changes[name]), default="")
        """The name of a function that any statement may call, for example through a trigger, and
        whose changes we can't restore. This is empty if there is no such function.
        """
        self._cached = lru_cache(maxsize=512)(self._of)

    def of(self, statement: str) -> StatementChanges:
        """Return what `statement` may change. An empty `statement` means that its text is
        unknown.
        """
        return (self._cached if len(statement) < _CACHED_LENGTH else self._of)(statement)

    def _of(self, statement: str) -> StatementChanges:
        text = statement.lower()
        verbs = _VERB.findall(code_of(text))
        names = self._always | _names(text, _STATEMENT_SETS)
        if not (verbs and _PLAIN_VERBS.issuperset(verbs)):
            names.add(UNKNOWN)
        for word in _WORD.findall(text) if self._functions else ():
            names.update(self._functions.get(word, ()))
        return StatementChanges(frozenset(names), verbs.count("savepoint") - verbs.count("release"))

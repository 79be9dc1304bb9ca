"""Parses each control command by its usage line, so that the parser always agrees with HELP.

::

    usage    = verb *element [" " *option]
    verb     = UPPER
    element  = keyword | argument | argument "..." | keyword "..."
    keyword  = UPPER *("|" UPPER)             upper or lower case in a command
    argument = lower                          its name determines its values: see below
    option   = "[" 1*element "]"              options come last, in any order, each at most once
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from ciphermq._common.limits import DAY
from ciphermq._common.quantities import parse_duration, parse_size
from ciphermq.errors import ProxyError, UsageError
from ciphermq.proxy import limits


def _number(least: int, most: int) -> Callable[[str, str], int]:
    def convert(name: str, word: str) -> int:
        if re.fullmatch(r"[0-9]{1,16}", word, re.ASCII) and least <= int(word) <= most:
            return int(word)
        raise ProxyError(f"{name} must be {least} to {most}, not '{word}'.")

    return convert


def _quantity(name: str, word: str, parse: Callable[[str], float]) -> float:
    try:
        return parse(word)
    except UsageError as error:
        raise ProxyError(f"{name}: {error}.") from None


def _seconds(name: str, word: str) -> float:
    value = _quantity(name, word, parse_duration)
    if 0 < value <= DAY:
        return value
    raise ProxyError(f"{name} must be above 0 and at most {DAY}, not '{word}'.")


def _age(name: str, word: str) -> int:
    value = _quantity(name, word, parse_duration)
    # Refuse fractions of a second. Half a second would be cut to 0, which means "no limit".
    if value == int(value) <= limits.MAX_PROXY_LIMIT:
        return int(value)
    raise ProxyError(f"{name} must be 0 to {limits.MAX_PROXY_LIMIT} whole seconds, not '{word}'.")


def _bytes(name: str, word: str) -> int:
    value = int(_quantity(name, word, parse_size))
    if 1 <= value <= limits.MAX_PROXY_LIMIT:
        return value
    raise ProxyError(f"{name} must be 1 to {limits.MAX_PROXY_LIMIT}, not '{word}'.")


def _reply(name: str, word: str) -> int:
    if word in ("200", "320"):
        return int(word)
    raise ProxyError(f"{name} must be 200 or 320, not '{word}'.")


def _address(name: str, word: str) -> str:
    try:
        return str(ipaddress.ip_address(word.strip("[]")))
    except ValueError:
        raise ProxyError(f"{name} must be an IPv4 or IPv6 address, not '{word}'.") from None


def _host(name: str, word: str) -> str:
    host = word[1:-1] if word.startswith("[") and word.endswith("]") else word
    if len(host) <= limits.MAX_PROXY_NAME and re.fullmatch(r"[\w.:%-]+", host):
        return host
    raise ProxyError(f"{name} must be a host's name or address, not '{word}'.")


def _name(name: str, word: str) -> str:
    if 0 < len(word.encode(errors="replace")) <= limits.MAX_PROXY_NAME:
        return word
    raise ProxyError(f"{name} must have 1 to {limits.MAX_PROXY_NAME} bytes.")


def _word(name: str, word: str) -> str:
    if word:
        return word
    raise ProxyError(f"{name} must not be empty.")


def _text(name: str, word: str) -> str:
    if len(word.encode(errors="replace")) <= limits.MAX_PROXY_NAME:
        return word
    raise ProxyError(f"{name} must have {limits.MAX_PROXY_NAME} bytes at most.")


def _names(name: str, word: str) -> list[str]:
    return [_name(name, part.strip()) for part in word.split(",")]


KINDS: Final[Mapping[str, tuple[Callable[[str, str], Any], str]]] = {
    "port": (_number(1, 65535), "1 to 65535"),
    "number": (_number(0, limits.MAX_PROXY_LIMIT), "a whole number"),
    "bytes": (_bytes, "a size above 0, as in 4096 or 10MB"),
    "verbosity": (_number(0, 5), "0 fatal, 1 error, 2 warn, 3 info, 4 debug, 5 trace"),
    "id": (_number(1, limits.MAX_PROXY_LIMIT), "a session's number, as CONN shows it"),
    "reply": (_reply, "200 or 320"),
    "seconds": (_seconds, "above 0, up to a day; as in 0.5, 250ms or 5m"),
    "address": (_address, "an IPv4 or IPv6 address"),
    "host": (_host, "a host's name, or an IPv4 or IPv6 address"),
    "file": (_word, "a path; a relative one is relative to where the proxy was started"),
    "key_file": (_word, "as `file`"),
    "chain_file": (_word, "as `file`"),
    "password_file": (_word, "as `file`; its first line is the password"),
    "target": (_word, "the path and query of a URL, as in /auth?tier=dev"),
    "filter": (
        _word,
        "overall, all, all-except-per-source, process, bufferpool, vhost=V, backend=B or source=S",
    ),
    "exchange": (_text, 'a name, in which `*` is any characters; `""` is the default exchange'),
    "routing_key": (_text, "a topic exchange's pattern, as in orders.*.# "),
    "rules": (_names, "names, joined by commas"),
    "receivers": (_names, "names of clients and groups, joined by commas"),
    "senders": (_names, "as `receivers`"),
    "other_vhosts": (_names, "names of virtual hosts, joined by commas"),
    "age": (_age, "as in 3600, 1h or 7d; 0 is any age"),
    "directory": (_word, "a path; see SEAL IDENTITY"),
    "keys": (_word, "a folder, a web address, or a broker's URL"),
    "ciphers": (_word, "OpenSSL's names, joined by colons"),
}
"""For each argument name in a usage line, its converter and its text in the reference page.

An argument that is not listed here is checked as a name, such as a backend's.
"""


class _Element(NamedTuple):
    """One element of a usage line: a keyword with its alternatives, or an argument."""

    keywords: tuple[str, ...]
    argument: str
    many: bool

    def takes(self, word: str) -> bool:
        return not self.keywords or word.upper() in self.keywords


class ParsedCommand:
    """A parsed command: `keywords` in upper case and in order, arguments by name."""

    def __init__(self) -> None:
        self.keywords: list[str] = []
        self._words: dict[str, list[str]] = {}
        self._values: dict[str, Any] = {}

    def take(self, element: _Element, words: Sequence[str]) -> None:
        if element.keywords:
            self.keywords += [word.upper() for word in words]
        else:
            self._words[element.argument] = list(words)

    def convert(self, many: Collection[str]) -> None:
        """Convert the arguments' words to values. Raises `ProxyError` if a word is invalid.

        The arguments that are named in `many` get a list of values.
        """
        for name, words in self._words.items():
            kind = KINDS.get(name, (_name, ""))[0]
            spoken = name.replace("_", " ").capitalize()
            values = [kind(spoken, word) for word in words]
            self._values[name] = values if name in many else values[0]

    def __getitem__(self, name: str) -> Any:
        return self._values[name]

    def get(self, name: str) -> Any:
        """Return an optional argument, or None if it was not given."""
        return self._values.get(name)


class CommandSyntax:
    """A parsed usage line. `verb` is its first keyword."""

    def __init__(self, text: str) -> None:
        self.text = text
        fixed, *options = re.split(r" *\[", text)
        self._fixed = [_element(token) for token in fixed.split()]
        self._options = [
            [_element(token) for token in option.rstrip("] ").split()] for option in options
        ]
        self.verb = self._fixed[0].keywords[0]

    def arguments(self) -> list[str]:
        elements = [*self._fixed, *(element for option in self._options for element in option)]
        return [element.argument for element in elements if element.argument]

    def match(self, words: Sequence[str]) -> tuple[ParsedCommand | None, int]:
        """Match the words against this usage line. Return the parsed command, or None if they don't
        match, together with the number of words that did match.
        """
        call, at = ParsedCommand(), 0
        for element in self._fixed:
            taken = 0
            while at + taken < len(words) and element.takes(words[at + taken]):
                taken += 1
                if not element.many:
                    break
            if not taken:
                return None, at
            call.take(element, words[at : at + taken])
            at += taken
        # Try the options that begin with a keyword first, so that a keyword is never mistaken for
        # an argument.
        left = sorted(self._options, key=lambda option: not option[0].keywords)
        while at < len(words):
            option = next((one for one in left if _fits(one, words[at:])), None)
            if option is None:
                return None, at
            left.remove(option)
            for element in option:
                taken = len(words) - at if element.many else 1
                call.take(element, words[at : at + taken])
                at += taken
        return call, at

    def convert(self, call: ParsedCommand) -> ParsedCommand:
        elements = [*self._fixed, *(element for option in self._options for element in option)]
        call.convert({element.argument for element in elements if element.many})
        return call


def _element(token: str) -> _Element:
    many = token.endswith("...")
    token = token.removesuffix("...")
    if token.isupper():
        return _Element(tuple(token.split("|")), "", many)
    return _Element((), token, many)


def _fits(option: Sequence[_Element], words: Sequence[str]) -> bool:
    return len(option) <= len(words) and all(
        element.takes(word) for element, word in zip(option, words, strict=False)
    )

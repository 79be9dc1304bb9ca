"""Logins to the operators' page: an administrator exchanges a one-time link for a session key.

A browser gets a key, which the page sends in a header with each request. A cookie would be less
safe: browsers separate cookies by host and not by port, so they would send it to every other
program that serves a page on this machine. A hostile web site can also make a browser send
cookies, but not a header.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from typing import ClassVar, Final, NamedTuple

from ciphermq._common import limits
from ciphermq.audit.trail import AuditTrail, NoTrail

HTTP_LOGIN_LIFETIME: Final = 12 * 3600.0  # limit
"""How long an administrator's login on the operators' web page is valid: a working day."""

HTTP_LOGINS: Final = 1000  # limit
"""The most unused login links that the operators' page stores, and also the most logins. At either
limit, a new link or login evicts the oldest one.
"""


_TOKEN_BYTES: Final = 32


class Login(NamedTuple):
    """The owner and the expiry time of a login link or a session key."""

    client: str
    until_ms: int


class Logins:
    """Issues and checks login tokens.

    Tokens are stored by their digests, so that the timing of a look-up reveals nothing about them.
    """

    link_lifetime: ClassVar[float] = limits.HTTP_LINK_LIFETIME
    """Seconds for which a login link is valid. `ciphermq dev` sets a longer time for its broker."""

    def __init__(
        self,
        now_ms: Callable[[], int],
        is_administrator: Callable[[str], bool],
        audit: AuditTrail | None = None,
    ) -> None:
        """Start without any links or logins.

        `is_administrator` is called at each check, because the access rules may change. Logins are
        recorded in `audit`.
        """
        self._now_ms = now_ms
        self._is_administrator = is_administrator
        self._audit = audit or NoTrail()
        self._links: dict[bytes, Login] = {}
        self._keys: dict[bytes, Login] = {}

    def make_token(self, client: str) -> str:
        """Return a new token for `client`'s login link, valid once and only for a short time."""
        return self._add(self._links, client, self.link_lifetime)

    def log_in(self, token: str, address: str) -> str | None:
        """Exchange a login link's token for a session key.

        Return None if the token is used, expired or unknown.
        """
        login = self._links.pop(_digest(token), None)
        if login is None or not self._is_valid(login):
            return None
        self._audit.note("logged in on the page", by=login.client, address=address)
        return self._add(self._keys, login.client, HTTP_LOGIN_LIFETIME)

    def client(self, key: str) -> str | None:
        """Return the client that this session key belongs to, or None if the key is not valid."""
        login = self._keys.get(_digest(key))
        return login.client if login is not None and self._is_valid(login) else None

    def log_out(self, key: str) -> None:
        self._keys.pop(_digest(key), None)

    def end_all(self) -> None:
        """Invalidate all login links and session keys."""
        self._links.clear()
        self._keys.clear()

    def _is_valid(self, login: Login) -> bool:
        return login.until_ms >= self._now_ms() and self._is_administrator(login.client)

    def _add(self, logins: dict[bytes, Login], client: str, seconds: float) -> str:
        token = secrets.token_urlsafe(_TOKEN_BYTES)
        logins[_digest(token)] = Login(client, self._now_ms() + int(seconds * 1000))
        if len(logins) > HTTP_LOGINS:
            del logins[next(iter(logins))]
        return token


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode("utf-8", "replace")).digest()

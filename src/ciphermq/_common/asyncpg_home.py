"""Lets asyncpg connect although the home directory can't be entered.

A container that switches to another user often keeps ``HOME=/root``. asyncpg looks for certificates
in ``~/.postgresql`` before every connection that may use TLS, and fails if it is not allowed to.
libpq connects in that case, so the application would reach its database and we would not.

asyncpg has no option that ends this search. We could pass a TLS context of our own, but asyncpg
takes any context for ``sslmode=require``, so we would have to rebuild the other modes. Instead we
tell asyncpg that there is no home directory, which it handles correctly in every mode.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Final

from asyncpg import connect_utils

_SEARCH: Final = "_dot_postgresql_path"
"""The private function that returns a file's path in ``~/.postgresql``, or None without a home."""

_is_hidden: ContextVar[bool] = ContextVar("ciphermq hides the home directory", default=False)


@contextmanager
def skipping_closed_home() -> Iterator[None]:
    """If the home directory can't be entered, let the block's logins with asyncpg ignore it.

    The application's own logins, in other tasks and threads, are not affected.
    """
    if not _is_home_closed():
        yield
        return
    _wrap_search()
    token = _is_hidden.set(True)
    try:
        yield
    finally:
        _is_hidden.reset(token)


def _is_home_closed() -> bool:
    # If only ~/.postgresql or a file in it has the wrong permissions, the user has probably put a
    # CA's certificate there. The login must then fail, instead of accepting any server.
    try:
        (Path.home() / ".postgresql").lstat()
    except PermissionError:
        return True
    except OSError, RuntimeError:  # the directory is missing, or the user has no home
        pass
    return False


@cache
def _wrap_search() -> None:
    search = getattr(connect_utils, _SEARCH, None)
    if search is None:
        return  # a later asyncpg works in another way, and reports its own error if it fails

    def search_unless_hidden(name: str) -> object:
        return None if _is_hidden.get() else search(name)

    setattr(connect_utils, _SEARCH, search_unless_hidden)

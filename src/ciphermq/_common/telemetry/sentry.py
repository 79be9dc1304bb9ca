"""Gives each handler call its own scope in Sentry's SDK, and keeps payloads out of the events.

A payload can reach Sentry in three ways: as a local variable of a stack frame, in a breadcrumb that
records a query, request or command, and in the text of a library's exception. An event processor
removes all three from the events of handler calls and of CipherMQ's log records. The application's
other events stay as they are.

CipherMQ never imports the SDK. This module does nothing unless the application has started it.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

SDK: Final = "sentry_sdk"

_QUOTING_LIBRARIES: Final = (
    "aiohttp",
    "asyncpg",
    "django.db",
    "httpcore",
    "httpx",
    "psycopg",
    "pydantic",
    "requests.",
    "sqlalchemy",
    "urllib3",
)
"""Prefixes of the modules whose log records and exceptions quote the values passed to them."""

_QUOTING_CATEGORIES: Final = ("graphql", "httplib", "query", "redis", "subprocess")
"""Prefixes of the categories of Sentry breadcrumbs that may quote a payload. In these breadcrumbs
the SDK records the application's queries, requests and commands.
"""

_HARMLESS_DATA: Final = ("http.method", "http.request.method", "http.response.status_code")

_FIRST_WORD: Final = re.compile(r"\s*([A-Za-z]*)")
_START_OF_VALUES: Final = re.compile(
    r"""
      \n                                # a statement's parameters, or PostgreSQL's DETAIL
    | :\ ["']                           # invalid input syntax for type integer: "..."
    | \ \$\d+:                          # invalid input for query argument $1: ...
    | (?<=value)\ " | (?<=near)\ "      # value "..." is out of range; syntax error at or near "..."
    | (?:\ for|\ with|,)\ url\b         # 404 Not Found for url ...
    | (?<=URL)\ '                       # Invalid URL '...'
    | \ ?["']?\b[A-Za-z0-9]+://         # Connection timeout to host https://...
    """,
    re.VERBOSE,
)
"""Finds the place in a library's exception text at which it begins to quote values."""


def begin_call() -> None:
    """Start a new Sentry scope and trace for one call of a message handler.

    Call this in a `contextvars` context that belongs to that call alone. As in a web request, the
    call inherits the tags that the application set at start-up, and no other call sees the tags,
    the user or the breadcrumbs that this call adds.
    """
    if (sdk := _started_sdk()) is None:
        return
    scope = sdk.Scope.get_isolation_scope().fork()
    scope.clear_breadcrumbs()
    scope.set_new_propagation_context()
    scope.add_event_processor(_without_payloads)
    sdk.Scope.set_isolation_scope(scope)
    sdk.Scope.set_current_scope(sdk.Scope.get_current_scope().fork())


@contextmanager
def hiding_payloads() -> Iterator[None]:
    """Remove payloads from the Sentry event of any record that is logged in the block."""
    if (sdk := _started_sdk()) is None:
        yield
        return
    with sdk.new_scope() as scope:
        scope.add_event_processor(_without_payloads)
        yield


@contextmanager
def ignoring_queries() -> Iterator[None]:
    """Keep the SDK from recording asyncpg's queries in the block, and in the tasks that it starts.

    Each poll of an idle relay would otherwise upload a span, which counts towards the application's
    quota, and would push one of the application's own breadcrumbs out.
    """
    if (sdk := _started_sdk()) is None:
        yield
        return
    with sdk.new_scope() as scope:
        if not isinstance(client := sdk.get_client(), _ClientWithoutAsyncpg):
            scope.client = _ClientWithoutAsyncpg(client)
        yield


class _ClientWithoutAsyncpg:
    """Stands in for the application's Sentry client, but lacks the integration for asyncpg.

    The SDK has no switch for a single block. But before each query, it asks the current scope's
    client whether that integration is enabled.
    """

    def __init__(self, client: Any) -> None:
        self._client = client

    def get_integration(self, name_or_class: object) -> object:
        name = getattr(name_or_class, "identifier", name_or_class)
        return None if name == "asyncpg" else self._client.get_integration(name_or_class)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def _started_sdk() -> Any:
    """Return Sentry's SDK module, or None if it is not started or is older than version 2."""
    sdk = sys.modules.get(SDK)
    get_client = getattr(sdk, "get_client", None)
    return sdk if get_client is not None and get_client().is_active() else None


def _without_payloads(event: dict[str, Any], _hint: object) -> dict[str, Any]:
    # If the event has no "threads" key, Sentry's SDK later adds the current stack, with its local
    # variables. So make sure that the key exists.
    threads = event.setdefault("threads", {"values": []})
    exceptions = event.get("exception", {}).get("values", ())
    for owner in (*threads.get("values", ()), *exceptions):
        for frame in (owner.get("stacktrace") or {}).get("frames", ()):
            frame.pop("vars", None)
    for exception in exceptions:
        module = exception.get("module") or ""
        if module.startswith("sqlalchemy.dialects."):
            # When SQLAlchemy wraps an error of asyncpg, the SDK shows PostgreSQL's DETAIL text,
            # which quotes the row. So drop the whole text. The error's own message is not lost,
            # because the event also has the exception that caused this one.
            exception["value"] = ""
        elif module.startswith(_QUOTING_LIBRARIES):
            exception["value"] = _START_OF_VALUES.split(exception.get("value") or "")[0]
    # Outside a web request, version 3 of the SDK sets an error event's field "transaction" to the
    # last statement, URL or command, which may quote a payload. So remove the field if it has more
    # than one word. The exception is an event whose type is "transaction": that is a performance
    # trace, and the field holds the name that the application has chosen.
    if event.get("type") != "transaction" and len(str(event.get("transaction")).split()) > 1:
        del event["transaction"]
    if isinstance(breadcrumbs := event.get("breadcrumbs"), dict):
        breadcrumbs["values"] = [_without_values(each) for each in breadcrumbs.get("values", ())]
    return event


def _without_values(breadcrumb: dict[str, Any]) -> dict[str, Any]:
    """If a breadcrumb records a library call, keep only its first word, such as INSERT.

    The rest of the text is dropped, because a statement, a URL or a command line can contain a
    payload. The result is a copy, because the original may belong to a web request's scope.
    """
    if not str(breadcrumb.get("category")).startswith(_QUOTING_CATEGORIES + _QUOTING_LIBRARIES):
        return breadcrumb
    data = breadcrumb.get("data") or {}
    first_word = _FIRST_WORD.match(str(breadcrumb.get("message") or ""))
    return breadcrumb | {
        "message": first_word[1] if first_word else "",
        "data": {name: data[name] for name in _HARMLESS_DATA if name in data},
    }

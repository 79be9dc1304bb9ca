"""Verifies that a login has got the role, the schema and the encoding that it asked for.

A pooler may silently drop `options`, or log in as another user. We don't set the missing values
ourselves, because the application's connections pass through the same pooler, and would then use
different tables from ours. A session that is as requested costs no further statement.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from ciphermq._common.telemetry import get_logger
from ciphermq.database import startup_options
from ciphermq.database.address import DatabaseAddress
from ciphermq.database.operations import Operation, Sql
from ciphermq.database.schema import TableSet

_TABLES: Final = """
    SELECT n.nspname::text, split_part(c.relname, '_', 2) FROM pg_catalog.pg_namespace n
    LEFT JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname
        IN ('ciphermq_inbox_schema', 'ciphermq_outbox_schema', 'ciphermq_service_schema')
    WHERE n.nspname = ANY ($1::text[])
"""
_PATH_OF_USER: Final = """
    SELECT substr(setting, length('search_path=') + 1)
    FROM pg_catalog.pg_db_role_setting, unnest(setconfig) AS setting
    WHERE setrole = (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = $1::text)
        AND setting ~ '^search_path=' AND setdatabase IN (
            0, (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()))
    ORDER BY setdatabase DESC
"""
_DROPPED: Final = """
    SELECT w.name FROM unnest($1::text[], $2::text[]) AS w (name, value)
    LEFT JOIN pg_catalog.pg_settings s ON lower(s.name) = w.name
    WHERE CASE WHEN s.name IS NOT NULL
        THEN s.source <> 'client'
            AND lower(w.value) NOT IN (lower(s.setting), lower(current_setting(s.name)))
        WHEN strpos(w.name, '.') > 0 THEN current_setting(w.name, true) IS DISTINCT FROM w.value END
    ORDER BY w.name
"""
"""Finds the requested settings that the session lacks. Custom settings, whose names contain a dot,
are not in `pg_settings`, and are compared separately.
"""

_NOT_COMPARED: Final = ("application_name", "client_encoding", "role", "search_path")

_log = get_logger("client")


class ActualSession(NamedTuple):
    """What the server says of a new session."""

    user: str
    role: str
    """The role of the session, or ``none`` if the session has the rights of its login user."""
    search_path: str
    server_encoding: str

    def acting_as(self, role: str) -> str:
        """Return the name of the role whose rights the session has after ``SET ROLE`` with
        `role`."""
        return self.user if role == "none" else startup_options.truncated(role)


def _read_table_sets(schemas: list[str]) -> Operation[dict[str, set[str]]]:
    """Return each of `schemas` that exists, with the names of the `TableSet`s that it has."""
    found: dict[str, set[str]] = {}
    for schema, name in (yield Sql(_TABLES, schemas)):
        found.setdefault(schema, set()).update([name] if name else [])
    return found


class SessionCheck:
    """Compares one new session with what its address has requested."""

    def __init__(self, address: DatabaseAddress, tables: TableSet, warned: set[str]) -> None:
        """Create the check. `warned` holds the warnings that earlier logins have logged, so that
        they are not repeated.
        """
        self._address = address
        self._tables = tables
        self._warned = warned
        self._requested = startup_options.requested(
            address.settings.get("options", ""), address.arguments.get("server_settings") or {}
        )

    def encoding(self, client_encoding: str) -> None:
        """Raise unless the driver can decode text, which the other checks need."""
        if client_encoding == "SQL_ASCII":
            raise self._refusal(
                "its client_encoding is SQL_ASCII, although UTF8 was requested: run "
                "`ALTER ROLE … SET client_encoding = 'UTF8'`, and correct the pooler's setting"
            )

    def verify(
        self, actual: ActualSession, local: Mapping[str, str], *, has_pooler: bool
    ) -> Operation[str]:
        """Raise a permanent error if the session has the wrong role or schema.

        `local` has the settings that each of our transactions sets for itself. If the session lacks
        the requested schema, but can safely use the tables of another one, this returns the
        requested schema's name. Otherwise it returns empty text.
        """
        if actual.server_encoding not in ("UTF8", "SQL_ASCII"):
            self._warn(
                "the database's encoding is not UTF8, so it refuses text with other characters",
                encoding=actual.server_encoding,
            )
        role = actual.acting_as(local.get("role", actual.role))
        requested_role = actual.acting_as(self._requested.get("role", role))
        if "role" not in local and requested_role != role:
            raise self._refusal(
                f"its role is {role}, not {requested_role}, as when a pooler drops `options`: "
                f"connect directly, or run `ALTER ROLE {_quoted(actual.user)} SET role = "
                f"{_quoted(requested_role)}` and have the pooler reconnect"
            )
        if has_pooler:
            yield from self._other_settings()
        path = self._requested.get("search_path")
        if user := self._replaced_user(actual):
            requested_role = user if role == actual.user else role
            if path is None and (rows := (yield Sql(_PATH_OF_USER, user))):
                path = rows[0][0]
        else:
            requested_role = role
        wanted = startup_options.schemas_of(path or actual.search_path, requested_role)
        present = startup_options.schemas_of(actual.search_path, role)
        # If each of our transactions sets the search path itself, that path was copied from the
        # application's connections. The session's own path then doesn't matter.
        if wanted == present or "search_path" in local:
            return ""
        return (yield from self._schemas(wanted, present, actual))

    def _replaced_user(self, actual: ActualSession) -> str:
        """Return the requested user if the session belongs to another user, and otherwise empty
        text.
        """
        user = startup_options.truncated(self._address.settings.get("user", actual.user))
        # Some providers route by a suffix of the user's name, which the session then lacks:
        # `postgres.project` at Supabase, `admin@server` at Azure.
        if re.fullmatch(re.escape(actual.user) + r"([.@|].*)?", user):
            return ""
        self._warn("a pooler has logged in as another user", requested=user, user=actual.user)
        return user

    def _other_settings(self) -> Operation[None]:
        names = [name for name in self._requested if name not in _NOT_COMPARED]
        values = [self._requested[name] for name in names]
        if names and (rows := (yield Sql(_DROPPED, names, values))):
            self._warn(
                "a pooler has dropped settings in `options`: set them with `ALTER ROLE … SET`",
                settings=", ".join(name for (name,) in rows),
            )

    def _schemas(
        self, wanted: list[str], present: list[str], actual: ActualSession
    ) -> Operation[str]:
        table_sets = yield from _read_table_sets(wanted + present)
        name = self._tables.name
        existing = set(table_sets)
        if [it for it in wanted if it in existing] == [it for it in present if it in existing]:
            return ""
        with_these = {schema for schema, names in table_sets.items() if name in names}
        with_any = {schema for schema, names in table_sets.items() if names}
        expected = _first(wanted, with_these)
        found = _first(present, with_these)
        if expected or found:
            is_safe = expected in ("", found)
        else:
            # The tables that we are checking (the Inbox's or the Outbox's) don't exist yet. If the
            # other of those two sets of tables exists, accept the session only if it would create
            # the new tables in that set's schema, or in the requested schema.
            home = _first(wanted, with_any) or _first(present, with_any)
            is_safe = not home or _first(present, existing) in (_first(wanted, existing), home)
        path = ", ".join(map(_quoted, wanted))
        if not is_safe:
            both = f". Both {expected} and {found} have an {name}: keep the one that is in use"
            raise self._refusal(
                f"its search_path is `{actual.search_path}`, not `{path}`, as when a pooler drops "
                f"`options`: connect directly, or run `ALTER ROLE {_quoted(actual.user)} SET "
                f"search_path = {path}` and have the pooler reconnect" + both * bool(found)
            )
        used = found or _first(present, existing)
        self._warn(
            "the session lacks the requested search_path, as when a pooler drops `options`, so "
            "CipherMQ uses the tables in the session's actual search_path: put that path into the "
            "address",
            requested=path,
            search_path=actual.search_path,
            schema=used,
        )
        return "" if used in wanted else _first(wanted, existing) or "".join(wanted[:1])

    def _refusal(self, why: str) -> Exception:
        tables = self._tables
        return tables.error(f"the {tables.name} can't use its session of {self._address}: {why}")

    def _warn(self, text: str, **names: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            _log.warning(text, place=str(self._address), **names)


def _first(path: list[str], among: set[str]) -> str:
    return next((schema for schema in path if schema in among), "")


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'

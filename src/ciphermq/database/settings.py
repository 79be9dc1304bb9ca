"""Which connection settings our own connection applies, ignores and refuses.

A setting that chooses the server, the role, the schema or the protection is never ignored.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from difflib import get_close_matches
from typing import Final

from ciphermq.errors import UsageError
from ciphermq.transport import tcp_keepalive

FOR_ASYNCPG: Final = frozenset(
    {
        "application_name", "dbname", "gsslib", "krbsrvname", "options", "passfile", "password",
        "ssl_max_protocol_version", "ssl_min_protocol_version", "sslcert", "sslcrl", "sslkey",
        "sslmode", "sslnegotiation", "sslpassword", "sslrootcert", "user",
    }
)  # fmt: skip
"""Settings that asyncpg takes in a URL."""

_APPLIED: Final = FOR_ASYNCPG | {"assume_role", "host", "hostaddr", "port", "service"}
KEEPALIVES: Final[Mapping[str, int]] = {
    "keepalives": 1,
    "keepalives_idle": tcp_keepalive.KEEPALIVE_IDLE,
    "keepalives_interval": tcp_keepalive.KEEPALIVE_INTERVAL,
    "keepalives_count": tcp_keepalive.KEEPALIVE_COUNT,
    "tcp_user_timeout": 0,
}
"""libpq's settings that detect a dead server, with our defaults. Without them libpq notices after
two hours, and asyncpg never. There is no `tcp_user_timeout` by default, because it also ends a
connection whose server reads nothing while it waits for a lock.
"""

_IGNORED: Final = frozenset(
    {
        # libpq's
        "client_encoding", "connect_timeout", "fallback_application_name", "load_balance_hosts",
        "max_protocol_version", "sslcompression", "sslkeylogfile",
        # psycopg's and Django's
        "autocommit", "connection_factory", "context", "cursor_factory", "isolation_level", "pool",
        "prepare_threshold", "row_factory", "server_side_binding",
        # asyncpg's and SQLAlchemy's
        "async_fallback", "command_timeout", "connection_class", "loop",
        "max_cacheable_statement_size", "max_cached_statement_lifetime",
        "prepared_statement_cache_size", "prepared_statement_name_func", "record_class",
        "statement_cache_size", "timeout",
        # options for Prisma and node-postgres, which Supabase, Vercel and Neon put into their URLs
        "connection_limit", "pgbouncer", "pool_timeout", "socket_timeout", "supa", "uselibpqcompat",
        "workaround",
    }
)  # fmt: skip
_ALREADY_SATISFIED: Final[Mapping[str, tuple[str, ...]]] = {
    "channel_binding": ("disable", "prefer"),
    "gssdelegation": ("0",),
    "gssencmode": ("disable", "prefer"),
    "min_protocol_version": ("3.0",),
    "require_auth": (),
    "requirepeer": (),
    "requiressl": ("0", "1"),
    "sslcertmode": ("allow",),
    "sslcrldir": (),
    "sslsni": ("1",),
    "target_session_attrs": ("any", "prefer-standby", "primary", "read-write"),
}
"""The settings that our connection can't apply, each with the values that are accepted anyway,
because they require nothing that the connection doesn't already do.
"""

_MAX_SOCKET_OPTION: Final = 2**31 - 1

_UNSUPPORTED: Final = ("dsn", "oauth_issuer", "replication", "scram_client_key", "servicefile")

_VERIFIED: Final = "sslmode=verify-full with sslrootcert=system, or with your CA's file"
_SCHEMA: Final = "write options=-csearch_path%3DSCHEMA instead, or remove it for the default schema"
_REMEDIES: Final = {
    # asyncpg has no channel binding. Verifying the server's certificate is the alternative, but we
    # don't switch to that silently, because it would trust CAs that the user has not named.
    "channel_binding": (
        "its driver, asyncpg, has no channel binding. Write channel_binding=prefer, and have the "
        f"server verified by its certificate instead: {_VERIFIED}"
    ),
    "currentSchema": _SCHEMA,
    "schema": _SCHEMA,
    "search_path": _SCHEMA,
    "sslaccept": f"remove it, and for `strict` write {_VERIFIED}",
    "sslfactory": f"remove it, and write {_VERIFIED}",
}
"""What to write in place of settings that hosted providers and other drivers put into URLs."""


def check(name: str, value: str, source: str) -> None:
    """Raise `UsageError` for a setting that can be neither applied nor ignored."""
    if (name, value) == ("sslmode", "no-verify"):  # node-postgres's name for `require`
        raise UsageError(f"{source} has sslmode=no-verify: write sslmode=require, which means that")
    if (
        not value
        or name in _APPLIED
        or name in KEEPALIVES
        or name in _IGNORED
        or value in _ALREADY_SATISFIED.get(name, ())
    ):
        return
    # Quote only names that resemble a known setting. Any other name may be part of an unescaped
    # password.
    known = get_close_matches(
        name, [*_APPLIED, *_ALREADY_SATISFIED, *_REMEDIES, *_UNSUPPORTED], cutoff=0.8
    )
    remedy = f"remove or correct it. It applies only {', '.join(sorted(_APPLIED))}"
    if values := _ALREADY_SATISFIED.get(name):
        remedy = f"it supports only {' or '.join(values)}"
    raise UsageError(
        f"CipherMQ's own connection to PostgreSQL can't apply "
        f"{repr(name) if known else 'a setting'} of {source}: {_REMEDIES.get(name, remedy)}"
    )


def keep_alive(sock: socket.socket, settings: Mapping[str, str]) -> None:
    """Apply the `KEEPALIVES` among a connection's `settings` to asyncpg's socket, as libpq does."""
    values = dict(KEEPALIVES)
    for name in KEEPALIVES.keys() & settings.keys():
        with suppress(ValueError):  # asyncpg has always connected in spite of a malformed value
            values[name] = min(int(settings[name]), _MAX_SOCKET_OPTION)
    if values["keepalives"]:
        tcp_keepalive.enable(
            sock,
            idle=max(0, values["keepalives_idle"]),
            interval=max(0, values["keepalives_interval"]),
            count=max(0, values["keepalives_count"]),
        )
        tcp_keepalive.limit_retransmissions(sock, max(0, values["tcp_user_timeout"]) / 1000)


def translate(settings: dict[str, str]) -> None:
    """Replace, in a connection's complete `settings`, the values that only libpq understands."""
    if settings.get("requiressl") == "1":
        settings.setdefault("sslmode", "require")
    if settings.get("sslrootcert") == "system":
        # Anybody can get a certificate from a public CA, so the host name must be verified too.
        if settings.setdefault("sslmode", "verify-full") != "verify-full":
            raise UsageError("the database's sslrootcert=system needs sslmode=verify-full")
        settings["sslrootcert"] = ssl.get_default_verify_paths().cafile
        if not settings["sslrootcert"]:
            raise UsageError("sslrootcert=system finds no file of CAs: name it in $SSL_CERT_FILE")
    if address := settings.get("hostaddr"):
        if settings.get("host", address) != address and settings.get("sslmode") == "verify-full":
            raise UsageError(
                "CipherMQ's own connection to PostgreSQL can't verify the name in `host` at "
                "another `hostaddr`: give it an address with `host` alone"
            )
        settings["host"] = address

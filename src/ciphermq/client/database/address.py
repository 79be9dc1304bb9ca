"""Where the database is: a URL, libpq's ``key=value`` text, SQLAlchemy's engine, or Django's
connection.

No error quotes any of it: in a malformed address, the password may be anywhere.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final
from urllib.parse import quote, unquote, urlencode

from ciphermq.errors import UsageError

_URL: Final = re.compile(
    r"postgres(?:ql)?(?:\+\w+)?://"
    r"(?:(?P<user>[^:@/?]*)(?::(?P<password>[^/?]*))?@)?"
    r"(?P<hosts>[^/?@]*)(?:/(?P<dbname>[^?@]*))?(?:\?(?P<query>.*))?",
    re.DOTALL,
)
_HOST: Final = re.compile(r"(?:\[(?P<six>[^\]]+)\]|(?P<name>[^:]*))(?::(?P<port>\d*))?")
_PAIR: Final = re.compile(r"(\w+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:[^\s'\\]|\\.)*))(?:\s+|$)")

_RUN_TOGETHER: Final = re.compile(r"(?:password|pwd)\s*=|://", re.IGNORECASE)
"""In a name, this shows that a wrong separator has put the rest of the address there."""

_FILES: Final = ("sslcert", "sslcrl", "sslkey", "sslrootcert")
_USED: Final = frozenset(
    {
        "application_name", "dbname", "gsslib", "host", "krbsrvname", "options", "passfile",
        "password", "port", "service", "ssl_max_protocol_version", "ssl_min_protocol_version",
        "sslcert", "sslcrl", "sslkey", "sslmode", "sslnegotiation", "sslpassword", "sslrootcert",
        "user",
    }
)  # fmt: skip
_IGNORED: Final = frozenset(
    {
        # libpq's, of which none protects the connection
        "client_encoding", "connect_timeout", "fallback_application_name", "keepalives",
        "keepalives_count", "keepalives_idle", "keepalives_interval", "load_balance_hosts",
        "target_session_attrs", "tcp_user_timeout",
        # Django's and SQLAlchemy's
        "cursor_factory", "isolation_level", "pool", "prepare_threshold",
        "prepared_statement_cache_size", "server_side_binding",
    }
)  # fmt: skip
_DEMANDS: Final = ("channel_binding", "gssencmode")
"""Settings that are harmless to ignore, unless they say ``require``."""
_UNSUPPORTED: Final = ("assume_role", "hostaddr", "require_auth", "requirepeer", "sslsni")


class DatabaseAddress:
    """The hosts of a database, and how to log in. Its text has no password."""

    def __init__(self, where: object) -> None:
        settings = {name: value for name, value in _settings(where).items() if value}
        for name in _DEMANDS:
            if settings.get(name) != "require":
                settings.pop(name, None)
        if "ssl" in settings:  # SQLAlchemy's word for asyncpg
            settings.setdefault("sslmode", settings.pop("ssl"))
        # A setting that is dropped silently might be the one that protects the connection.
        if unknown := sorted(settings.keys() - _USED - _IGNORED):
            # Any other name may be a part of a password that was not escaped.
            known = get_close_matches(unknown[0], [*_USED, *_DEMANDS, *_UNSUPPORTED], cutoff=0.8)
            raise UsageError(
                "CipherMQ's own connection to PostgreSQL can't apply "
                f"{repr(unknown[0]) if known else 'a setting'} of the database's address: give it "
                f"an address with no others than {', '.join(sorted(_USED))}"
            )
        # Errors quote these names, ours and the server's.
        if any(_RUN_TOGETHER.search(settings.get(name, "")) for name in ("host", "dbname", "user")):
            raise UsageError(
                "the database's address has a URL or a password in the place of a name: separate "
                "`host=… dbname=…` by spaces, and begin a URL's settings with ?"
            )
        self.files = {name: settings[name] for name in _FILES if name in settings}
        """The settings that name a file."""
        self.hosts = _hosts(settings.pop("host", ""), settings.pop("port", ""))
        """Names and ports. None leaves them to the environment, as libpq does."""
        used = {name: value for name, value in settings.items() if name in _USED}
        used.setdefault("application_name", "ciphermq")
        self.login = "postgresql://?" + urlencode(used, quote_via=quote)
        """All other settings, the password among them, as asyncpg reads them."""
        self.has_password = "password" in settings
        self._database = settings.get("dbname", "")

    def __str__(self) -> str:
        hosts = ",".join(host_text(*host) for host in self.hosts)
        return f"PostgreSQL at {hosts}/{self._database}".removesuffix("/")


def host_text(name: str | None, port: int | None) -> str:
    """A host, as messages name it."""
    return f"{name or 'the default host'}{f':{port}' if port else ''}"


def _settings(where: Any) -> dict[str, str]:
    if isinstance(where, str):
        text = where.strip()
        return _of_url(text) if re.match(r"[\w+]+://", text) else _of_pairs(text)
    if hasattr(where, "settings_dict"):
        return _of_django(where.settings_dict)
    url = getattr(where, "url", where)
    if hasattr(url, "render_as_string"):
        return _of_url(url.render_as_string(hide_password=False))
    raise UsageError(
        f"a {type(where).__name__} doesn't say where the database is: give a URL such as "
        "postgresql://user@host/name, an SQLAlchemy engine, or Django's connection"
    )


def _malformed() -> UsageError:
    return UsageError(
        "the database's address is neither postgresql://user:password@host:port/name nor "
        "`host=… dbname=…`; in a URL's password, write / as %2F and ? as %3F"
    )


def _of_url(text: str) -> dict[str, str]:
    url = _URL.fullmatch(text)
    if url is None:
        raise _malformed()
    settings = {name: unquote(url[name] or "") for name in ("user", "password", "dbname")}
    hosts = url["hosts"].split(",")
    pairs = [pair.partition("=") for pair in (url["query"] or "").split("&") if pair]
    # SQLAlchemy repeats `host=name:port`, and writes a space as a plus.
    spaces = "+" in text.partition(":")[0]
    given = [(name, unquote(raw.replace("+", " ") if spaces else raw)) for name, _, raw in pairs]
    if named := [value for name, value in given if name == "host"]:
        port = "".join(re.findall(r":\d+$", hosts[0]))
        hosts = ",".join(named).split(",")
        hosts = [f"[{each}]" if re.fullmatch(r"[^[]*:.*:.*", each) else each for each in hosts]
        hosts = [each if re.search(r":\d+$", each) else each + port for each in hosts]
    found = [match for host in hosts if (match := _HOST.fullmatch(host))]
    if len(found) != len(hosts) or any("@" in name or not equals for name, equals, _ in pairs):
        raise _malformed()
    settings["port"] = ",".join(host["port"] or "" for host in found)
    settings |= given
    settings["host"] = ",".join(unquote(host["six"] or host["name"]) for host in found)
    return settings


def _of_pairs(text: str) -> dict[str, str]:
    settings, at = {}, 0
    while pair := _PAIR.match(text, at):
        settings[pair[1]] = re.sub(r"\\(.)", r"\1", pair[2] or pair[3] or "")
        at = pair.end()
    if not settings or at < len(text):
        raise _malformed()
    return settings


def _of_django(database: Mapping[str, Any]) -> dict[str, str]:
    if database["ENGINE"].endswith(("sqlite3", "spatialite", "mysql", "oracle", "dummy")):
        raise UsageError(f"Django's database is not PostgreSQL, but {database['ENGINE']}")
    names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "HOST": "host"}
    settings = dict(database.get("OPTIONS", {}))
    for theirs, ours in (names | {"PORT": "port"}).items():
        if database.get(theirs):
            settings[ours] = database[theirs]
    return {name: str(value) for name, value in settings.items() if value is not None}


def _hosts(names: str, ports: str) -> list[tuple[str | None, int | None]]:
    hosts, numbers = names.split(","), [port.strip() for port in ports.split(",")]
    if len(numbers) == 1:
        numbers *= len(hosts)
    if len(numbers) != len(hosts) or not all(map(_is_port, filter(None, numbers))):
        raise UsageError(
            "the database's address needs one port, or one for each host, from 1 to 65535"
        )
    return [
        (host.strip() or None, int(number) if number else None)
        for host, number in zip(hosts, numbers, strict=True)
    ]


def _is_port(text: str) -> bool:
    return re.fullmatch(r"[0-9]{1,5}", text) is not None and 0 < int(text) < 2**16

"""Parses where the database is, from a URL, libpq's ``key=value`` text, SQLAlchemy's engine, or
Django's connection.

No error quotes the address, because in a malformed address the password may be anywhere.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote, urlencode

from ciphermq._common import textfile
from ciphermq._common.database_urls import POSTGRES_SCHEME
from ciphermq.database import engines, environment
from ciphermq.database import settings as rules
from ciphermq.errors import UsageError

_URL: Final = re.compile(
    rf"{POSTGRES_SCHEME}://"
    r"(?:(?P<user>[^:@/?]*)(?::(?P<password>[^/?]*))?@)?"
    r"(?P<hosts>[^/?@]*)(?:/(?P<dbname>[^?@]*))?(?:\?(?P<query>.*))?",
    re.DOTALL,
)
_HOST: Final = re.compile(r"(?:\[(?P<six>[^\]]+)\]|(?P<name>[^:]*))(?::(?P<port>\d*))?")
_PAIR: Final = re.compile(r"(\w+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:[^\s'\\]|\\.)*))(?:\s+|$)")

_PREFIXED: Final = re.compile(rf"""(?:psql\s+|jdbc:|[A-Z_]+=|["'])["']?{POSTGRES_SCHEME}://""")
"""Matches a URL that was pasted with a prefix from a provider's console, such as ``psql``."""

_RUN_TOGETHER: Final = re.compile(r"(?:password|pwd)\s*=|://", re.IGNORECASE)
"""Matches a host, database or user name that contains a password or a URL. That happens when the
address has a wrong separator, so that the rest of it is parsed as part of the name.
"""

_FOR_DJANGO: Final = frozenset(
    {
        "atomic_requests",
        "autocommit",
        "conn_health_checks",
        "conn_max_age",
        "disable_server_side_cursors",
    }
)
"""Django's own settings, which django-environ takes from a URL's query, in either case."""

_FILES: Final = ("sslcert", "sslcrl", "sslkey", "sslrootcert")
_PLACE: Final = ("dbname", "host", "port", "user")


class DatabaseAddress:
    """The hosts of a database, and how to log in. `str` of an address contains no password."""

    def __init__(self, where: object) -> None:
        """Parse and check `where` itself, without reading any file or environment variable."""
        self.engine = engines.engine_of(where)
        self.arguments: dict[str, Any] = {}
        """Keyword arguments for asyncpg that can't be written in a URL, such as an SSL context."""
        self.inherits_options = False
        """Whether server options, such as a search path, come from outside the address."""
        self._given = _with_libpq_names(_settings(where))
        self._libpq = "+asyncpg:" not in str(getattr(where, "url", where)).partition("//")[0]
        for name, value in self._given.items():
            rules.check(name, value, "the database's address")
        self.has_password = bool(self._given.get("password"))
        self._use({name: value for name, value in self._given.items() if value})

    def completed(self, arguments: Mapping[str, Any] | None = None) -> DatabaseAddress:
        """Return this address with the settings that the application's library would add now.

        `arguments` are the arguments that an SQLAlchemy engine passes to its driver.
        """
        full, given = copy.copy(self), dict(self._given)
        if arguments:
            more, full.arguments = _of_arguments(arguments)
            given |= more
        full.has_password = bool(given.get("password")) or "password" in full.arguments
        defaults = environment.defaults(given.get("service"), libpq=self._libpq)
        for name, (value, source) in defaults.items():
            if name not in given:
                rules.check(name, value, source)
                given[name] = value
            elif not given[name] and value and name in _PLACE:
                # The address sets this value to empty text, and the environment sets it too. The
                # drivers disagree about that case: libpq uses its built-in default, and asyncpg
                # uses the environment variable. So we refuse the address.
                raise UsageError(
                    f"`{name}` is empty in the database's address, and {source} sets it: remove one"
                )
        full.inherits_options = (
            given.get("options") != self._given.get("options")
            or "server_settings" in full.arguments
        )
        settings = {name: value for name, value in given.items() if value}
        rules.translate(settings)
        full._use(settings)  # noqa: SLF001
        for setting, file in full.files.items():
            try:
                textfile.check_pem_size(Path(file))
            except OSError as error:
                message = f"the file of the database's `{setting}` can't be read: {error.strerror}"
                raise UsageError(message) from error
        return full

    def _use(self, settings: dict[str, str]) -> None:
        # Our errors and the server's errors quote these names, so they must not contain a password.
        if any(_RUN_TOGETHER.search(settings.get(name, "")) for name in ("host", "dbname", "user")):
            raise UsageError(
                "the database's address has a URL or a password in the place of a name: separate "
                "`host=… dbname=…` by spaces, and begin a URL's settings with ?"
            )
        self.files = {name: settings[name] for name in _FILES if name in settings}
        """The settings that name a file."""
        self.hosts = _hosts(settings.get("host", ""), settings.get("port", ""))
        """The name and the port of each host. None stands for the default."""
        used = {name: value for name, value in settings.items() if name in rules.FOR_ASYNCPG}
        used.setdefault("application_name", "ciphermq")
        self.login = "postgresql://?" + urlencode(used, quote_via=quote)
        """A URL for asyncpg with the settings other than hosts and ports, including the
        password."""
        self.settings = settings
        """All settings under libpq's names, including the password."""
        self.role = settings.get("assume_role")
        self._database = settings.get("dbname", "")

    def __str__(self) -> str:
        hosts = ",".join(host_text(*host) for host in self.hosts)
        return f"PostgreSQL at {hosts}/{self._database}".removesuffix("/")


def host_text(name: str | None, port: int | None) -> str:
    """Format a host and its port for messages."""
    return f"{name or 'the default host'}{f':{port}' if port else ''}"


def without_passwords(address: str) -> str:
    """Return a well-formed URL or `key=value` text without its passwords, for showing it."""
    text = address.strip()
    if (url := _URL.fullmatch(text)) is None:
        pairs = list(_PAIR.finditer(text))
        public = [pair[0] for pair in pairs if not pair[1].endswith("password")]
        return address if len(public) == len(pairs) else "".join(public).strip()
    if url["query"]:
        options = url["query"].split("&")
        public = [it for it in options if not unquote(it.partition("=")[0]).endswith("password")]
        text = (text[: url.start("query")] + "&".join(public)).removesuffix("?")
    if url["password"] is not None:
        text = text[: url.end("user")] + text[url.end("password") :]
    return address if text == address.strip() else text


def _settings(where: Any) -> dict[str, str]:
    if isinstance(where, str):
        text = where.strip()
        if _PREFIXED.match(text):
            raise UsageError(
                "the database's URL must begin with postgresql://: remove `psql`, `jdbc:`, a "
                "variable's name and quotes"
            )
        return _of_url(text) if re.match(r"[\w+]+://", text) else _of_pairs(text)
    if hasattr(where, "settings_dict"):
        return _of_django(where.settings_dict)
    url = getattr(where, "url", where)
    if hasattr(url, "render_as_string"):
        return _of_url(url.render_as_string(hide_password=False), alchemy=True)
    raise UsageError(
        f"a {type(where).__name__} doesn't say where the database is: give a URL such as "
        "postgresql://user@host/name, an SQLAlchemy engine, or Django's connection"
    )


def _malformed() -> UsageError:
    return UsageError(
        "the database's address is neither postgresql://user:password@host:port/name nor "
        "`host=… dbname=…`; in a URL's password, write / as %2F and ? as %3F, and in its "
        "user @ as %40"
    )


def _of_url(text: str, *, alchemy: bool = False) -> dict[str, str]:
    url = _URL.fullmatch(text)
    if url is None:
        raise _malformed()
    settings = {name: unquote(url[name] or "") for name in ("user", "password", "dbname")}
    hosts = url["hosts"].split(",")
    pairs = [pair.partition("=") for pair in (url["query"] or "").split("&") if pair]
    # A URL from SQLAlchemy writes a space as a plus. It may also list several hosts by repeating
    # `host=name:port` in its query.
    spaces = alchemy or "+" in text.partition(":")[0]
    given = [
        (name, unquote(raw.replace("+", " ") if spaces or _has_plus_for_space(name, raw) else raw))
        for name, _, raw in pairs
        if name.lower() not in _FOR_DJANGO
    ]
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
    if not settings["host"] and re.match(r"/.+/", url["dbname"] or ""):
        # django-environ writes a socket's directory before the database's name, as in
        # ``postgres://user@//cloudsql/project:region:instance/name``.
        directory, _, name = url["dbname"].rpartition("/")
        settings["host"] = unquote(directory)
        settings["dbname"] = dict(given).get("dbname", unquote(name))
    # A part that the URL omits counts as not set, but an empty value in the query is kept.
    return {name: value for name, value in settings.items() if value or name in dict(given)}


def _has_plus_for_space(name: str, value: str) -> bool:
    # django-environ reads a plus as a space, and libpq doesn't. But no server accepts ``-c+``.
    return name == "options" and value.startswith("-c+")


def _of_pairs(text: str) -> dict[str, str]:
    settings, at = {}, 0
    while pair := _PAIR.match(text, at):
        settings[pair[1]] = re.sub(r"\\(.)", r"\1", pair[2] or pair[3] or "")
        at = pair.end()
    if not settings or at < len(text):
        raise _malformed()
    return settings


def _of_django(database: Mapping[str, Any]) -> dict[str, str]:
    """Return the connection settings in an entry of Django's `DATABASES`.

    Only this entry counts. Our own connections run neither the project's handlers of
    `connection_created` nor the code of a custom backend.
    """
    if database["ENGINE"].endswith(("sqlite3", "spatialite", "mysql", "oracle", "dummy")):
        raise UsageError(f"Django's database is not PostgreSQL, but {database['ENGINE']}")
    names = {"USER": "user", "PASSWORD": "password", "HOST": "host"}
    settings = dict(database.get("OPTIONS", {}))
    if (name := database.get("NAME", "")) != "":
        settings.setdefault("dbname", name or "postgres")
    for theirs, ours in (names | {"PORT": "port"}).items():
        if database.get(theirs):
            settings[ours] = database[theirs]
    return {name: str(value) for name, value in settings.items() if value is not None}


def _with_libpq_names(settings: dict[str, str]) -> dict[str, str]:
    # `ssl` is asyncpg's name for `sslmode`, and JDBC writes `ssl=true`.
    if mode := settings.pop("ssl", None):
        settings.setdefault("sslmode", "require" if mode == "true" else mode)
    if settings.get("requiressl") == "1":
        settings["sslmode"] = settings.get("sslmode") or "require"
    if "database" in settings:
        settings["dbname"] = settings.pop("database")
    return settings


def _of_arguments(arguments: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, Any]]:
    """Split a driver's keyword arguments into settings, and objects for asyncpg."""
    settings, objects = {}, {}
    for name, value in arguments.items():
        if name in ("direct_tls", "password", "server_settings", "ssl") and type(value) is not str:
            objects[name] = value
        elif value is not None:
            values = value if isinstance(value, list | tuple) else [value]
            settings[name] = ",".join(map(str, values))
    for name, value in _with_libpq_names(settings).items():
        rules.check(name, value, "SQLAlchemy's engine")
    return settings, objects


def _hosts(names: str, ports: str) -> list[tuple[str | None, int | None]]:
    hosts, numbers = names.split(","), [port.strip() for port in ports.split(",")]
    if len(numbers) == 1:
        numbers *= len(hosts)
    for at, host in enumerate(hosts[: len(numbers)]):
        # asyncpg allows a port and brackets in $PGHOST.
        if not host.startswith("/") and (parts := _HOST.fullmatch(host)):
            hosts[at], numbers[at] = parts["six"] or parts["name"], parts["port"] or numbers[at]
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

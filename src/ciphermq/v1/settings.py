"""Converts the settings of a CipherMQ 1.x server, so that its file can be used unchanged.

Such a file is identified by ``server.connection_type``: 1.x requires it, and no other file contains
it. Up to version 1.2, the file had no sections. In version 1.3, ``[database]`` named an SQLite file
with the clients' keys. All settings keep their meaning. Settings that 1.x lacks get the value that
matches its behaviour, unless the file sets them. There are two exceptions: clients are not
administrators, and a server on the network doesn't start beside the CA's key.
"""

from __future__ import annotations

from typing import Any, Final

from ciphermq.http.origin import is_loopback
from ciphermq.server.settings import AccessRule, ServerSettings
from ciphermq.server.settings.loader import V1_MARK, SettingsConverter

_IMPLIED: Final[dict[str, dict[str, Any]]] = {
    "one_x": {"enabled": True, "tls_1_2": True},
    # 1.x has no revocation.
    "tls": {"crl_path": ""},
    # A 1.x configuration gives each log file its own path.
    "logging": {"directory": ""},
}
_IMPLIED_BY_KEY: Final = {"storage": {"at_rest_key_path": ""}}
"""A further default for a 1.x file that has an ``aes_key``. The broker then needs no file for its
at-rest key, because it derives that key from the ``aes_key``.
"""
SHARED_EXCHANGES: Final = AccessRule(
    clients=("*",), actions=("publish", "consume"), objects=("exchange:*",), keep_ownership=True
)
"""Lets every client publish to each exchange, and bind its own queues to it. All clients of 1.x
declare the same exchange, so only the first would otherwise have these rights.
"""

_UNSUPPORTED: Final = {
    "performance": "[limits] and [server] have the limits of queues and connections",
    "admin": "`ciphermq` administers the broker, with an identity of [access] administrators",
    "rate_limit": "rates are not limited; connections are, in [server]",
    "acl": "permissions are in [access]; without that each receiver reads only its own queues",
}
"""Optional sections of later 1.x servers, and what replaces them."""

_ROTATIONS: Final = frozenset({"hourly", "daily", "never"})
_LEVELS: Final = frozenset({"trace", "debug", "info", "warn", "warning", "error"})
_MAX_LOG_MB: Final = 10_240


_BEFORE_SECTIONS: Final = {
    "connection_type": "server",
    "address": "server",
    "cert_path": "tls",
    "key_path": "tls",
    "ca_cert_path": "tls",
}
"""The top-level keys of versions up to 1.2, each with the section that it was later moved to."""

_SQLITE_FILES: Final = (".db", ".sqlite", ".sqlite3")
_SQLITE_OF_1_3: Final = (
    "[database] of 1.3 has no effect: it names an SQLite file, and its keys are not read. Each "
    "client registers its key again when it starts"
)


class V1Converter:
    """Implements `SettingsConverter`."""

    def convert(self, values: dict[str, Any]) -> tuple[str, ...]:
        _move_into_sections(values)
        server = values.get("server")
        if not (isinstance(server, dict) and server.get(V1_MARK)):
            return ()
        ignored = _remove_unsupported(values)
        _add_implied(values)
        return ignored

    def complete(self, settings: ServerSettings) -> ServerSettings:
        access, tls, server = settings.access, settings.tls, settings.server
        # An operator who has set `allow_all` has chosen the rights, so we add none.
        if "allow_all" not in access.model_fields_set:
            access = access.model_copy(update={"rules": (*access.rules, SHARED_EXCHANGES)})
        # 1.x keeps the CA's key beside the server's. If only this machine can connect, the
        # clients' keys are here too, so moving the CA's key would gain nothing.
        listeners = filter(None, (server.address, server.zmq_address))
        is_local = all(is_loopback(each.host) for each in listeners)
        if is_local and "allow_authority_key" not in tls.model_fields_set:
            tls = tls.model_copy(update={"allow_authority_key": True})
        return settings.model_copy(update={"access": access, "tls": tls})


CONVERTER: Final[SettingsConverter] = V1Converter()


def _move_into_sections(values: dict[str, Any]) -> None:
    """Move the top-level keys of versions up to 1.2 into the sections of later versions."""
    if isinstance(values.get(V1_MARK), str) and "server" not in values:
        for key, section in _BEFORE_SECTIONS.items():
            if key in values:
                values.setdefault(section, {})[key] = values.pop(key)


def _add_implied(values: dict[str, Any]) -> None:
    """Add the settings that match the behaviour of 1.x."""
    implied = [_IMPLIED]
    encryption = values.get("encryption")
    if isinstance(encryption, dict) and {"aes_key", "aes_key_path"} & encryption.keys():
        implied.append(_IMPLIED_BY_KEY)
    for sections in implied:
        for name, members in sections.items():
            section = values.setdefault(name, {})
            if isinstance(section, dict):
                for key, value in members.items():
                    section.setdefault(key, value)
    _normalise_logging(values.get("logging"))


def _remove_unsupported(values: dict[str, Any]) -> tuple[str, ...]:
    """Remove the sections of 1.x that this broker doesn't support, and return a warning for each.

    Sections that 1.x never had are left in place, so that they are refused as mistakes.
    """
    found = [name for name in _UNSUPPORTED if values.pop(name, None) is not None]
    sentences = [f"[{name}] of 1.x has no effect: {_UNSUPPORTED[name]}" for name in found]
    database = values.get("database")
    if (
        isinstance(database, dict)
        and database.keys() == {"dbname"}
        and str(database["dbname"]).endswith(_SQLITE_FILES)
    ):
        del values["database"]
        sentences.append(_SQLITE_OF_1_3)
    return tuple(sentences)


def _normalise_logging(section: Any) -> None:
    """Replace the values in ``[logging]`` that 1.x accepted and this broker would refuse.

    1.x treated empty values as its defaults, an unknown rotation as `never`, and an unknown level
    as `info`. It never applied `max_size_mb`, so a configuration may have any number there.
    """
    if not isinstance(section, dict):
        return
    rotation, level = section.get("rotation"), section.get("level")
    if isinstance(rotation, str) and rotation not in _ROTATIONS:
        section["rotation"] = "never" if rotation else "daily"
    if isinstance(level, str) and level.lower() not in _LEVELS:
        section["level"] = "info"
    size = section.get("max_size_mb")
    if type(size) is int and size >= 0:
        section["max_size_mb"] = min(size, _MAX_LOG_MB) or 10

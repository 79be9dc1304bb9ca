"""Reads a server's configuration: the file, and the environment, which overrides it.

Relative paths in the file are relative to the file, those in the environment to the working
directory. Any fault raises one `ConfigError`, which names the place, the key, the value and what is
allowed.
"""

from __future__ import annotations

import difflib
import json
import os
import re
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails
from pydantic_settings import SettingsError

from ciphermq._common import textfile
from ciphermq._common.extensions import Seam
from ciphermq._common.installed import missing_extension
from ciphermq.errors import ConfigError
from ciphermq.server.settings.section import Section
from ciphermq.server.settings.server import (
    ENVIRONMENT_DELIMITER,
    ENVIRONMENT_PREFIX,
    ServerSettings,
    optional_sections,
    sections,
)
from ciphermq.server.settings.values import Address

_HEADER: Final = re.compile(r"\s*\[\[?\s*(?P<name>[\w.-]+)\s*\]")
_TABLE: Final = re.compile(r"\s*\[\[\s*(?P<name>[\w.-]+)\s*\]\]")
_KEY: Final = re.compile(r"\s*(?P<name>[\w.-]+)\s*=")
_SECRET: Final = re.compile(r"pass|secret|token|(^|_)key$", re.IGNORECASE)
_WRITTEN: Final = "logging"
"""The section whose files the server creates itself."""
_SECRET_SECTIONS: Final = frozenset({"database", "encryption", "engine"})
_LONGEST_SHOWN: Final = 80

V1_MARK: Final = "connection_type"
"""The key that only a file of 1.x has: in ``[server]``, or outside any section up to 1.2."""

SettingsConverter = Callable[[dict[str, Any]], tuple[str, ...]]
"""Converts a parsed file in place, and returns a sentence for each setting that it has left out."""

CONVERTERS: Final = Seam[SettingsConverter]("settings")


def load_server_settings(path: Path, *, secrets: bool = True) -> ServerSettings:
    """Load the configuration in `path` with the environment's overrides.

    Without `secrets`, files with secrets may be missing, since a restore creates them.

    Raises:
        ConfigError: The configuration is wrong.
        NotInstalled: It needs the extension for 1.x, which is missing.
    """
    path = path.absolute()
    text = _read(path)
    values = _with_lower_case_sections(_parse(path, text), path, text)
    left_out = _convert_v1_file(values, path)
    _check_sections(values, path, text)
    _check_environment(os.environ)
    _resolve_paths(values, path.parent)
    try:
        settings = ServerSettings(**values)
    except ValidationError as error:
        raise ConfigError(_explain(error, path, text)) from None
    except SettingsError as error:
        raise ConfigError(f"the environment's {ENVIRONMENT_PREFIX} settings: {error}") from None
    settings = _with_absolute_paths(settings, path.parent, values).with_left_out(left_out)
    if settings.one_x.enabled and "v1" not in CONVERTERS:
        raise missing_extension(f"{path}: one_x.enabled", "v1")
    if secrets:
        _check_secrets(settings, path)
    return settings


def _convert_v1_file(values: dict[str, Any], path: Path) -> tuple[str, ...]:
    """Convert `values` if they are from a file of 1.x; return the sentences on what is left out."""
    server = values.get("server")
    if isinstance(values.get(V1_MARK), str) or (isinstance(server, dict) and server.get(V1_MARK)):
        needed_by = f"{path}: {V1_MARK}, the mark of a configuration of 1.x,"
        return CONVERTERS.get("v1", needed_by=needed_by, extension="v1")(values)
    return ()


def _check_secrets(settings: ServerSettings, path: Path) -> None:
    """Check at the start that the secrets are there and valid, and not only when they are
    needed."""
    try:
        _check_engine(settings)
        if settings.database is not None:
            settings.database.secret()
        if settings.encryption is not None:
            settings.encryption.key()
        elif settings.database is not None and settings.one_x.enabled:
            raise ConfigError(
                "[database] and one_x.enabled are given without encryption.aes_key: keys of 1.x "
                "clients are kept as 1.x keeps them, encrypted with it; give the 32 bytes in "
                "base64 that 1.x had, or new ones as `openssl rand -base64 32` makes them"
            )
        elif settings.storage.at_rest_key_path is None:
            raise ConfigError(
                "storage.at_rest_key_path is empty, and there is no encryption.aes_key to derive "
                "the key from: give one of the two"
            )
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def _check_engine(settings: ServerSettings) -> None:
    """Check that queues in RabbitMQ have what they need."""
    engine = settings.engine
    if engine.kind == "embedded":
        return
    if not engine.addresses:
        raise ConfigError(
            'engine.kind = "rabbitmq" needs engine.addresses: the HOST:PORT of each RabbitMQ node'
        )
    if settings.database is None:
        raise ConfigError(
            'engine.kind = "rabbitmq" needs a [database]: the servers share key records and the '
            "owners of queues in PostgreSQL, which SQLite on one machine can't do"
        )
    engine.secret()


def check_files(settings: ServerSettings, path: Path) -> None:
    """Raise a `ConfigError`, with the line in `path`, for the first configured file that is
    missing.

    `load_server_settings` doesn't check this, because a backup may be of a server that never ran.
    """
    path = path.absolute()
    for name, kind in sections().items():
        if name == _WRITTEN:
            continue
        for key, field in kind.model_fields.items():
            value = getattr(getattr(settings, name), key, None)
            if key == "at_rest_key_path" and settings.makes_at_rest_key:
                continue
            if key.endswith("_path") and isinstance(value, Path) and not value.is_file():
                where = _where([name, key], path, _read(path))
                raise ConfigError(
                    f'{where}: {name}.{key} = "{value}": there is no such file; '
                    f"allowed: {field.description}"
                )


def _read(path: Path) -> str:
    try:
        return textfile.decode(path.read_bytes())
    except FileNotFoundError:
        raise ConfigError(
            f"{path}: no such file; `ciphermq init DIR` makes one in DIR/server/config.toml"
        ) from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: {textfile.why_none(error)}") from None
    except OSError as error:
        raise ConfigError(f"{path}: can't be read: {error.strerror}") from error


def _parse(path: Path, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        # The error's text already has the line: "Invalid value (at line 2, column 11)".
        raise ConfigError(f"{path}: not TOML: {error}{textfile.toml_slip(text, error)}") from None


def _with_lower_case_sections(values: dict[str, Any], path: Path, text: str) -> dict[str, Any]:
    """Read ``[HTTP]`` as ``[http]``. pydantic-settings would accept it and drop its keys."""
    known = sections()
    found: dict[str, Any] = {}
    for written, keys in values.items():
        name = written.lower() if written.lower() in known else written
        earlier = found.setdefault(name, keys)
        if earlier is keys:
            continue
        if not (isinstance(earlier, dict) and isinstance(keys, dict)) or earlier.keys() & keys:
            raise ConfigError(
                f"{_where([written], path, text)}: [{name}] is there already, in another case; put "
                "each key into the first one, once"
            )
        earlier.update(keys)
    return found


def _check_sections(values: dict[str, Any], path: Path, text: str) -> None:
    """Refuse names such as ``_env_file``, which pydantic-settings would take as its own options."""
    for name in values:
        if name.startswith("_"):
            raise ConfigError(f"{_where([name], path, text)}: {_no_section(name)}")


def _no_section(name: str) -> str:
    return f"there is no section [{name}]{_homes(name) or _suggestion(name, sections())}"


def _homes(key: str) -> str:
    """``; it is a key of […]`` if other sections have `key`, else nothing."""
    found = [f"[{name}]" for name, section in sections().items() if key in section.model_fields]
    return f"; {key!r} is a key of {' and '.join(found)}" if found else ""


def _is_path(field: FieldInfo) -> bool:
    return field.annotation in (Path, Path | None)


def _resolve_paths(values: dict[str, Any], base: Path) -> None:
    """Make the file's relative paths absolute, relative to the file's directory."""
    for name, section in sections().items():
        given = values.get(name)
        if not isinstance(given, dict):
            continue
        for key, field in section.model_fields.items():
            if _is_path(field) and isinstance(given.get(key), str) and given[key]:
                given[key] = str(textfile.written_path(given[key], base))


def _with_absolute_paths(
    settings: ServerSettings, base: Path, values: dict[str, Any]
) -> ServerSettings:
    """Make the remaining paths absolute: defaults relative to the file, those from the
    environment relative to the working directory. `values` are those of the file, which are
    absolute already."""
    changed = {}
    for name, kind in sections().items():
        section = getattr(settings, name)
        if section is None:
            continue
        paths = {}
        for key, field in kind.model_fields.items():
            value = getattr(section, key)
            if not isinstance(value, Path) or not _is_path(field):
                continue
            if key not in section.model_fields_set:
                paths[key] = base / value
            elif values.get(name, {}).get(key) != str(value):
                paths[key] = textfile.written_path(str(value), Path.cwd())
        if paths:
            changed[name] = section.model_copy(update=paths)
    return settings.model_copy(update=changed)


def _check_environment(environment: Mapping[str, str]) -> None:
    """Refuse an override of a section that does not exist: a typo must not be ignored."""
    known = sections()
    for variable in environment:
        if not variable.upper().startswith(ENVIRONMENT_PREFIX):
            continue
        section, delimiter, _ = variable[len(ENVIRONMENT_PREFIX) :].partition(ENVIRONMENT_DELIMITER)
        if delimiter and section.lower() not in known:
            raise ConfigError(
                f"environment variable {variable}: there is no section "
                f"{section.lower()!r}{_suggestion(section.lower(), known)}"
            )


def _explain(error: ValidationError, path: Path, text: str) -> str:
    """Describe the first fault in a sentence, and say how many more there are."""
    found = error.errors(include_url=False, include_context=False)
    # A list whose only entry is wrong is reported twice: for the entry, and as too short.
    faults = [
        fault
        for fault in found
        if fault["type"] != "too_short"
        or not any(_is_within(other["loc"], fault["loc"]) for other in found)
    ]
    # A mistyped key is unknown, and the right one is missing: the first says more.
    faults.sort(key=lambda fault: fault["type"] == "missing")
    more = (
        f" (and {len(faults) - 1} more fault{'s' if len(faults) > 2 else ''})"
        if len(faults) > 1
        else ""
    )
    return _describe(faults[0], path, text) + more


def _is_within(inner: tuple[int | str, ...], outer: tuple[int | str, ...]) -> bool:
    return len(inner) > len(outer) and inner[: len(outer)] == outer


def _describe(fault: ErrorDetails, path: Path, text: str) -> str:
    location = [str(part) for part in fault["loc"]]
    key = ".".join(location[:2])
    where = _where(location[:2], path, text)
    known = sections()
    if location[0] not in known:
        return f"{where}: {_no_section(location[0])}"
    section = known[location[0]]
    if len(location) == 1 and fault["type"] == "value_error":
        return f"{where}: [{location[0]}]: {_reason(fault)}"
    if len(location) == 1:
        shown = "(not shown)" if location[0] in _SECRET_SECTIONS else _shown(key, fault)
        return f"{where}: [{location[0]}] must be a section with keys, not {shown}"
    if location[1] not in section.model_fields:
        hint = _homes(location[1]) + _suggestion(location[1], section.model_fields)
        return f"{where}: [{location[0]}] has no key {location[1]!r}{hint}"
    if len(location) > 2 and issubclass(kind := _entry_kind(section, location[1]), Section):
        return _describe_entry(fault, kind, path, text)
    if len(location) > 2 and find_line(text, location[:3]):  # a key of a table, such as a group
        key, where = ".".join(location[:3]), _where(location[:3], path, text)
    allowed = section.model_fields[location[1]].description
    return f"{where}: {key} = {_shown(key, fault)}: {_reason(fault)}; allowed: {allowed}"


def _entry_kind(section: type[Section], key: str) -> type[Any]:
    """The type of the entries of a list setting; `object` for other settings."""
    kind = next(iter(get_args(section.model_fields[key].annotation)), object)
    return kind if isinstance(kind, type) else object


def _describe_entry(fault: ErrorDetails, kind: type[Section], path: Path, text: str) -> str:
    """Describe a fault in one of a section's tables, such as the second ``[[access.rules]]``."""
    section, key, number, *rest = fault["loc"]
    name, place = f"{section}.{key}", int(number) + 1
    member = str(rest[0]) if rest else ""
    line = _find_entry_line(text, name, place, member)
    where = f"{path}, line {line}" if line else _where([str(section), str(key)], path, text)
    said = f"{where}: {name}, number {place}"
    if not member:
        return f"{said}: {_reason(fault)}"
    if fault["type"] == "extra_forbidden" and member in sections()[str(section)].model_fields:
        return f"{said}: {member!r} is a key of [{section}]: write it above the first [[{name}]]"
    if fault["type"] == "extra_forbidden":
        return f"{said}: it has no key {member!r}{_suggestion(member, kind.model_fields)}"
    allowed = kind.model_fields[member].description
    if fault["type"] == "missing":
        return f"{said}: {member!r} is missing; allowed: {allowed}"
    return f"{said}: {member} = {_shown(member, fault)}: {_reason(fault)}; allowed: {allowed}"


def _find_entry_line(text: str, name: str, place: int, member: str) -> int | None:
    """The line of a table's key, or of the table's header; None when the table is written
    inline."""
    found, count = None, 0
    for number, line in enumerate(text.splitlines(), 1):
        if line.lstrip().startswith("["):
            header = _TABLE.match(line)
            count += bool(header and header["name"] == name)
            if found is not None:
                return found
            if header and header["name"] == name and count == place:
                found = number
        elif found is not None and (key := _KEY.match(line)) and key["name"] == member:
            return number
    return found


def _where(location: list[str], path: Path, text: str) -> str:
    """The place of a setting: its environment variable, or the file with the line, if that is
    found."""
    variable = ENVIRONMENT_PREFIX + ENVIRONMENT_DELIMITER.join(location).upper()
    for name in os.environ:
        if name.upper() == variable:
            return f"environment variable {name}"
    # In files of 1.x up to 1.2 keys are not in sections.
    line = find_line(text, location) or find_line(text, location[-1:])
    return f"{path}, line {line}" if line else str(path)


def find_line(text: str, location: list[str]) -> int | None:
    """The line (from 1) of a section or of a section's key."""
    wanted = ".".join(location)
    section = ""
    for number, line in enumerate(text.splitlines(), 1):
        if header := _HEADER.match(line):
            section = header["name"]
            if section.lower() == wanted.lower():
                return number
        elif key := _KEY.match(line):
            name = f"{section}.{key['name']}" if section else key["name"]
            # A key in `server = { address = … }` is on the section's own line.
            if name.lower() == wanted.lower() or (not section and name == location[0]):
                return number
    return None


def _shown(key: str, fault: ErrorDetails) -> str:
    """The value as it is written in the configuration, but never one that may be a secret."""
    if _SECRET.search(key) or re.search(r":.*@", str(fault["input"])):
        return "(not shown)"
    value = fault["input"]
    shown = f'"{value}"' if isinstance(value, str) else str(value)
    return shown if len(shown) <= _LONGEST_SHOWN else shown[:_LONGEST_SHOWN] + "…"


def _reason(fault: ErrorDetails) -> str:
    message = fault["msg"].removeprefix("Value error, ").replace("a valid tuple", "a list")
    message = re.sub(r"a valid dictionary( or instance of \w+)?", "a table", message)
    return message[:1].lower() + message[1:]


def _suggestion(name: str, known: Mapping[str, object]) -> str:
    """``; did you mean …?``, or a list of all names."""
    close = difflib.get_close_matches(name.lower(), known, n=1)
    if close:
        return f"; did you mean {close[0]!r}?"
    return f"; there are: {', '.join(known)}"


_ALWAYS: Final = {
    ("server", "address"),
    ("tls", "cert_path"),
    ("tls", "key_path"),
    ("tls", "ca_cert_path"),
    ("tls", "crl_path"),
    ("storage", "directory"),
    ("storage", "at_rest_key_path"),
    ("logging", "level"),
    ("logging", "directory"),
}
"""The keys that are set in the file. The others are comments, so that a new default of a later
release applies."""

_STRICT: Final[Mapping[tuple[str, str], object]] = {
    ("access", "foreign_dead_letters"): "refuse",
}
"""The values of a new deployment that are stricter than the defaults, which must keep older
deployments working."""

_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
"""Matches a key that needs no quotes in TOML."""

_HEAD: Final = """\
# CipherMQ server. Relative paths are relative to this file; ~ and $NAME are replaced in them.
# Any value can be overridden by the environment: CIPHERMQ_SECTION__KEY, such as
# CIPHERMQ_SERVER__ADDRESS. Commented keys show their defaults; commented sections are absent.
# A duration or size is a number in the unit of its key, or text such as "90s", "12h" or "2GiB".
"""


def render_config(*, address: str = "127.0.0.1:7443") -> str:
    """A complete, commented configuration that listens on `address`."""
    lines = [_HEAD]
    chosen = {("server", "address"): address, **_STRICT}
    for name, section in sections().items():
        absent = name in optional_sections()
        lines.append(f"#[{name}]" if absent else f"[{name}]")
        for key, member in section.model_fields.items():
            value = chosen.get((name, key), member.default)
            mark = "#" if absent else "" if (name, key) in {*_ALWAYS, *chosen} else "# "
            lines.append(f"{mark}{key} = {_toml(value)}  # {member.description}")
        lines.append("")
    return "\n".join(lines)


def render_settings(settings: ServerSettings) -> str:
    """Write every value of `settings` as in a configuration file, with secrets hidden."""
    lines = []
    for name, section in settings.model_dump(mode="json").items():
        if section is not None:
            lines += [f"[{name}]", *(f"{key} = {_toml(section[key])}" for key in section), ""]
    return "\n".join(lines)


def _toml(value: Any) -> str:
    """Encode `value` as TOML, which is like JSON except for tables."""
    if value is None:
        return '""'
    if isinstance(value, dict):
        return (
            "{" + ", ".join(f"{_key(name)} = {_toml(each)}" for name, each in value.items()) + "}"
        )
    if isinstance(value, Address):
        return _toml(str(value))
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(str(value) if isinstance(value, Path) else value, ensure_ascii=False)


def _key(name: str) -> str:
    return name if _BARE_KEY.fullmatch(name) else json.dumps(name, ensure_ascii=False)

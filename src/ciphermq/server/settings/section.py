"""The base class of the configuration's sections, and helpers that several sections share."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pydantic import BaseModel, ConfigDict, SecretStr, field_validator

from ciphermq._common import key_service, textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq.errors import ConfigError


class Section(BaseModel):
    """Base of every section: an unknown key is an error and never ignored."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, validate_default=False, allow_inf_nan=False
    )

    @field_validator("*", mode="before")
    @classmethod
    def _without_line_end(cls, value: object) -> object:
        """Remove trailing line breaks, which secret stores often keep from a value's file."""
        return value.rstrip("\r\n") if isinstance(value, str) else value


def none_when_empty(value: object) -> object:
    """Turn ``""`` into None for an optional setting, because TOML has no null."""
    return value or None


_MAX_SECRET_LENGTH: Final = 4096


def check_one_source(name: str, value: object, path: object, command: object) -> None:
    """Raise `ConfigError` if the secret `name` has more than one of its three sources."""
    sources = {name: value, f"{name}_path": path, f"{name}_command": command}
    given = [key for key, source in sources.items() if source is not None]
    if len(given) > 1:
        raise ConfigError(f"{given[0]} and {given[1]} are both given: remove one of them")


@holds_secrets
def secret_of(
    name: str, value: SecretStr | None, path: Path | None, command: SecretStr | None = None
) -> str | None:
    """Return the secret in `value`, in the file `path` or from `command`; None if there is none.

    Line breaks around a file's text are removed. `name` is the setting's name, for errors. Raises
    `ConfigError` if several sources are given or the file can't be read, and `KeyServiceFailed` if
    the command fails.
    """
    check_one_source(name, value, path, command)
    if command is not None:
        return key_service.fetch_secret(command.get_secret_value(), f"{name}_command")
    if path is None:
        return None if value is None else value.get_secret_value()
    try:
        with textfile.open_text(path) as file:
            text = file.read(_MAX_SECRET_LENGTH + 1)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{name}_path = {path}: can't be read: {error}") from None
    if len(text) > _MAX_SECRET_LENGTH:
        raise ConfigError(f"{name}_path = {path}: too long for a secret")
    return text.strip("\r\n")

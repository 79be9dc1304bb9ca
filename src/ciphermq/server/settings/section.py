"""The base class of the configuration's sections, and what several of them need."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pydantic import BaseModel, ConfigDict, SecretStr, field_validator

from ciphermq._common import textfile
from ciphermq.errors import ConfigError


class Section(BaseModel):
    """Base of every section: an unknown key is an error and never ignored."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, validate_default=False, allow_inf_nan=False
    )

    @field_validator("*", mode="before")
    @classmethod
    def _without_line_end(cls, value: object) -> object:
        """Remove a trailing newline, which secret stores keep from the file that held the value."""
        return value.rstrip("\r\n") if isinstance(value, str) else value


def none_when_empty(value: object) -> object:
    """Validate an optional setting: TOML has no null, so ``""`` stands for it."""
    return value or None


_MAX_SECRET_LENGTH: Final = 4096


def secret_of(name: str, value: SecretStr | None, path: Path | None) -> str | None:
    """Return the secret in `value` or in the file `path`; None if there is neither.

    Line breaks around a file's text are removed. Raises `ConfigError`, which calls the setting
    `name`, if both are given or the file can't be read.
    """
    if path is None:
        return None if value is None else value.get_secret_value()
    if value is not None:
        raise ConfigError(f"{name} and {name}_path are both given: remove one of them")
    try:
        with textfile.open_text(path) as file:
            text = file.read(_MAX_SECRET_LENGTH + 1)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{name}_path = {path}: can't be read: {error}") from None
    if len(text) > _MAX_SECRET_LENGTH:
        raise ConfigError(f"{name}_path = {path}: too long for a secret")
    return text.strip("\r\n")

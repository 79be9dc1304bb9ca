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
        """Remove a line end after the value: secret stores and container tools keep the one of the
        file that a value came from."""
        return value.rstrip("\r\n") if isinstance(value, str) else value


def none_when_empty(value: object) -> object:
    """Validate an optional setting: TOML has no null, so ``""`` stands for it."""
    return value or None


_LONGEST_SECRET: Final = 4096


def secret_of(name: str, value: SecretStr | None, path: Path | None) -> str | None:
    """The secret in `value` or in the file `path`, without line breaks around it; None without
    either.

    Raises `ConfigError`, which calls the setting `name`, when both are given or the file can't be
    read."""
    if path is None:
        return None if value is None else value.get_secret_value()
    if value is not None:
        raise ConfigError(f"{name} and {name}_path are both given: remove one of them")
    try:
        with textfile.open_text(path) as file:
            text = file.read(_LONGEST_SECRET + 1)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{name}_path = {path}: can't be read: {error}") from None
    if len(text) > _LONGEST_SECRET:
        raise ConfigError(f"{name}_path = {path}: too long for a secret")
    return text.strip("\r\n")

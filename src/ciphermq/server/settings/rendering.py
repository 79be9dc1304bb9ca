"""Writes configurations: the commented file of a new deployment, and the settings in effect."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from ciphermq._common.toml_writing import toml_value
from ciphermq.server.settings.server import (
    ServerSettings,
    optional_sections,
    sections,
)
from ciphermq.server.settings.values import Address

_ALWAYS: Final = {
    ("server", "address"),
    ("tls", "cert_path"),
    ("tls", "key_path"),
    ("tls", "ca_cert_path"),
    ("tls", "crl_path"),
    ("storage", "directory"),
    ("storage", "at_rest_key_path"),
    # A reload takes an empty `[access]` for a half-saved file, so the section must keep a setting
    # when its last rule is removed.
    ("access", "foreign_dead_letters"),
    ("logging", "level"),
    ("logging", "directory"),
}
"""The keys that a new file sets explicitly. All other keys are commented out, so that a later
release's new defaults apply.
"""

_HEAD: Final = """\
# CipherMQ server. Relative paths are relative to this file; ~ and $NAME are replaced in them.
# Any value can be overridden by the environment: CIPHERMQ_SECTION__KEY, such as
# CIPHERMQ_SERVER__ADDRESS. Commented keys show their defaults; commented sections are absent.
# A duration or size is a number in the unit of its key, or text such as "90s", "12h" or "2GiB".
"""


def render_config(
    *, address: str = "127.0.0.1:7443", settings: Mapping[tuple[str, str], object] | None = None
) -> str:
    """Return a complete, commented configuration that listens on `address`.

    `settings` has further values, by section and key.
    """
    lines = [_HEAD]
    chosen = {("server", "address"): address, **(settings or {})}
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
    """Encode a setting's value as TOML, in which an unset value is an empty string."""
    if isinstance(value, Address | Path):
        value = str(value)
    return toml_value("" if value is None else value)

"""The version, in a module that every package can import."""

from __future__ import annotations

from typing import Final

__version__: Final = "2.0.0b6.dev0"
"""Equals the version in ``pyproject.toml``. Programs report this one, because the metadata of an
editable installation keeps the version that was current when it was installed."""

SOFTWARE: Final = f"ciphermq/{__version__}"
"""The name that clients and brokers send in HELLO."""

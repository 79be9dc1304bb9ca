"""The version, in a module that every package can import."""

from __future__ import annotations

from typing import Final

__version__: Final = "3.0.0"
"""The same version as in ``pyproject.toml``. Programs report this constant instead of the package's
metadata, because an editable installation keeps the metadata from when it was installed.
"""

SOFTWARE: Final = f"ciphermq/{__version__}"
"""The name that clients and brokers send in HELLO."""

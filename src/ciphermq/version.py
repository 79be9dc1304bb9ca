"""The version, in a module that every package can import."""

from __future__ import annotations

import re
from typing import Final

__version__: Final = "4.0.0"
"""The same version as in ``pyproject.toml``. Programs report this constant instead of the package's
metadata, because an editable installation keeps the metadata from when it was installed.
"""

SOFTWARE: Final = f"ciphermq/{__version__}"
"""The name that clients and brokers send in HELLO."""

OLDEST_PEER: Final = (3, 0)
"""The oldest release whose clients and brokers work with this one."""


def outdated_release(software: str) -> str | None:
    """Return the release that a HELLO's `software` names, if it is older than `OLDEST_PEER`.

    Another implementation of cmq/2 has its own version numbers, so it is never outdated.
    """
    found = re.match(r"ciphermq/([0-9]{1,9})\.([0-9]{1,9})", software)
    if found and (int(found[1]), int(found[2])) < OLDEST_PEER:
        return f"{found[1]}.{found[2]}"
    return None

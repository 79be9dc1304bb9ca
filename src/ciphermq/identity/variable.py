"""Recognises an identity that comes from an environment variable, on a platform without disks.

Each start of such an application begins from the same value, perhaps for years. So the identity
can keep nothing that it makes later, and its certificate has usually expired. Its clients fetch the
current certificate from the broker when they connect.

`ciphermq.identity.variable_value` defines the value, and
`ciphermq.identity.variable_directory` unpacks it.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from ciphermq.errors import UsageError

SECRET_VARIABLE: Final = "CIPHERMQ_IDENTITY_SECRET"  # noqa: S105 - its name, not its value
"""The variable's name contains ``SECRET``, because Django's error reports hide such variables."""

DIRECTORY_PREFIX: Final = "ciphermq+variable-"
"""How the name of an unpacked identity's directory begins. No client id has a plus sign."""


def is_set() -> bool:
    """Return whether the variable has a value."""
    return bool(os.environ.get(SECRET_VARIABLE, "").strip())


def is_unpacked(path: Path) -> bool:
    """Return whether the identity in the directory `path` comes from the variable."""
    return path.name.startswith(DIRECTORY_PREFIX)


def refuse_change(path: Path, change: str) -> None:
    """Raise `UsageError` if the identity comes from the variable, and so would lose `change`."""
    if is_unpacked(path):
        raise UsageError(
            f"the identity comes from {SECRET_VARIABLE}, so {change} would be lost at the next "
            "start: use an identity that is kept on a disk"
        )


def refuse_without_renewal(path: Path, program: str) -> None:
    """Raise `UsageError` if the identity comes from the variable. `program` names a holder that
    never fetches a renewed certificate, and so would stop when the variable's certificate expires.
    """
    if is_unpacked(path):
        raise UsageError(
            f"the identity comes from {SECRET_VARIABLE}, whose certificate {program} can't renew: "
            "use an identity that is kept on a disk"
        )

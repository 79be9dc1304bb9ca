"""The address of a token. Importing this module does not load python-pkcs11."""

from __future__ import annotations

from typing import NamedTuple


class TokenAddress(NamedTuple):
    """Names a token by the path of its PKCS#11 module, and by its label or serial number."""

    module: str
    label: str = ""
    serial: str = ""

    def may_be(self, other: TokenAddress) -> bool:
        """Return whether this address and `other` could name the same token."""
        if self.module != other.module:
            return False
        if self.serial and other.serial:
            return self.serial == other.serial
        return self.label == other.label

    def __str__(self) -> str:
        named = f"token {self.label!r}" if self.label else f"token with serial {self.serial!r}"
        return f"the {named}"

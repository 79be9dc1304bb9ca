"""The address of a token. Importing this module does not load python-pkcs11."""

from __future__ import annotations

from typing import Final, NamedTuple

_PIN_NAME: Final = " (UserPIN)"
"""What OpenSC before 0.26 appends to the label of a SmartCard-HSM, such as a Nitrokey HSM."""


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
        return self.has_label(other.label)

    def has_label(self, label: str) -> bool:
        """Return whether `label` is the token's label under any version of OpenSC."""
        return self.label.removesuffix(_PIN_NAME) == label.removesuffix(_PIN_NAME)

    def has_name(self, name: str) -> bool:
        """Return whether `name` is the token's label or its serial number."""
        return self.has_label(name) or name == self.serial

    def __str__(self) -> str:
        named = f"token {self.label!r}" if self.label else f"token with serial {self.serial!r}"
        return f"the {named}"

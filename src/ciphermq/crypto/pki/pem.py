"""Reads and writes files with several certificates or CRLs, in OpenSSL's format (RFC 7468)."""

from __future__ import annotations

import base64
import binascii
import re

from ciphermq._common import textfile
from ciphermq.crypto.keystore.armour import armour
from ciphermq.errors import IdentityError


def block(label: str, der: bytes) -> bytes:
    """Encode `der` as a PEM block."""
    return armour(label, der)


def blocks(label: str, text: bytes) -> tuple[bytes, ...]:
    """Return the content of each PEM block with this label. Text around the blocks is skipped."""
    pattern = rf"-----BEGIN {label}-----([A-Za-z0-9+/=\s]*)-----END {label}-----".encode()
    try:
        return tuple(
            base64.b64decode(b"".join(body.split()), validate=True)
            for body in re.findall(pattern, textfile.plain_pem(text))
        )
    except binascii.Error as error:
        raise IdentityError(f"a damaged {label.lower()} block: {error}") from error

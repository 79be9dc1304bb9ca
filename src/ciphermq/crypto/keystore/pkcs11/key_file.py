"""The file that refers to a receiver's private key on a token, in place of a key file.

::

    CIPHERMQ TOKEN KEY    u8 suite | 16 bytes key id | public key | id on the token

The file holds no secret. It contains the public key, so that a receiver can start while its token
is unavailable. The token itself is named in ``identity.toml``.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from ciphermq._common import limits
from ciphermq.crypto.keystore import files, keys
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import IdentityError
from ciphermq.protocol.envelope import KEY_ID_SIZE
from ciphermq.protocol.suites import Suite

_HEAD: Final = 1 + KEY_ID_SIZE
_ID_AT: Final = _HEAD + Suite.P256.public_key_size


def encode_reference(opener: TokenOpener) -> bytes:
    """Return the content of the file that refers to `opener`."""
    head = bytes([opener.suite]) + opener.key_id
    return armour(files.REFERENCE, head + opener.public_key + opener.object_id)


def decode_reference(data: bytes, what: str, token: Token | None) -> TokenOpener:
    """Return the private key on `token` to which the file content `data` refers.

    This does not access the token. Raises `IdentityError` if the file is damaged or `token` is
    None. `what` names the file in the message.
    """
    try:
        content = strip_armour(files.REFERENCE, data)
    except ValueError as error:
        raise IdentityError(f"{what} is damaged: {error}") from error
    public_key, object_id = content[_HEAD:_ID_AT], content[_ID_AT:]
    if content[:1] != bytes([Suite.P256]) or not 0 < len(object_id) <= limits.MAX_TOKEN_KEY_ID:
        raise IdentityError(f"{what} is damaged: it names no key of a token")
    if token is None:
        raise IdentityError(
            f"the key of {what} is on a hardware token, and identity.toml names none: restore its "
            "section [token]"
        )
    if keys.key_id(Suite.P256, public_key) == content[1:_HEAD]:
        with suppress(ValueError):  # raised if the public key is not a point on the curve
            return TokenOpener(token, object_id, public_key)
    raise IdentityError(f"{what} is damaged: it does not hold the key that it names")

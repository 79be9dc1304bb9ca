"""Encrypts secrets on this machine that only a hardware token can decrypt.

::

    encrypted = hsm.encrypt(b"This is my secret", "10", token="trial")
    secret = hsm.decrypt(encrypted, pin="648219")

Both functions block until the token is done, which takes seconds for RSA-4096 on a smart card. In
an event loop, call them with `asyncio.to_thread`.
"""

from __future__ import annotations

from ciphermq._common.installed import needing
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.crypto.keystore.pkcs11.pin import VARIABLE, Pin, from_environment
from ciphermq.errors import PinError, TokenKeyUnclear

with needing("a hardware token"):
    from ciphermq.crypto.keystore.pkcs11 import discovery, lookup, wrapping
    from ciphermq.crypto.keystore.pkcs11.token import Token

__all__ = ["decrypt", "encrypt"]

_log = get_logger("hsm")


@holds_secrets
def encrypt(
    data: bytes,
    key_id: str,
    *,
    token: str | None = None,
    module: str | None = None,
    pin: str | None = None,
    pkcs1: bool = False,
) -> bytes:
    """Encrypt data for an RSA or P-256 key on a hardware token.

    Only the public key is read from the token. `ciphermq hsm roundtrip` tests beforehand whether
    the token can decrypt the result.

    Args:
        data: The secret.
        key_id: The key's id on the token, in hexadecimal.
        token: The token's label or serial number. The default is the only token there is.
        module: The path of the token's PKCS#11 module. The default is the installed module that
            finds the token.
        pin: The token's PIN, which most tokens don't need for encrypting. The default is
            `$CIPHERMQ_PIN`, which is used only if the token may need a login to show the public
            key.
        pkcs1: Use PKCS#1 v1.5, for an RSA key whose token lacks OAEP.

    Returns:
        The encrypted secret as `ciphermq hsm wrap` writes it: a text that names the key.

    Raises:
        UsageError: `key_id` is not hexadecimal, or the token or module is ambiguous.
        TokenKeyUnclear: The token shows no key of that id, or several.
        PinError: The PIN is wrong or locked.
        TokenError: The token or its module refuses a request.
        TokenAway: The token is unavailable.
    """
    chosen = discovery.key_id(key_id)
    address = lookup.find_address(module, token)
    found = Token(address, Pin(pin) if pin is not None else None)
    if pin is None and chosen not in (shown := found.public_ids()):
        # The token doesn't list the public key, but may be hiding it until it gets its PIN. The PIN
        # in the environment may belong to another token. So send that PIN only if the caller has
        # named this token, or if the token has a certificate with this id or lists no keys at all.
        # Without a PIN, the last resort is the key in that certificate, although the token may hold
        # a different private key.
        certified = found.has_certificate(chosen)
        known = _pin(None) if token is not None or certified or not shown else None
        if known is not None:
            found = Token(address, known)
        elif not certified:
            raise TokenKeyUnclear(
                f"{found} shows no public key of id {key_id} without its PIN: give that with pin=, "
                f"or in ${VARIABLE} and name the token with token="
            )
        else:
            _log.warning(
                "encrypting for a certificate's key, which the token may no longer have",
                token=str(found),
                key=key_id,
                remedy="give the PIN, and test the key with `ciphermq hsm roundtrip`",
            )
    public = found.public_key(chosen)
    made = wrapping.seal(
        data, public, found.full_address(), chosen, purpose=wrapping.FILE, pkcs1=pkcs1
    )
    return made.encode()


@holds_secrets
def decrypt(
    encrypted: bytes,
    *,
    token: str | None = None,
    module: str | None = None,
    pin: str | None = None,
) -> bytes:
    """Decrypt a secret with the private key on a hardware token.

    **Use this function only for trusted input**, such as your own files. The error is the same for
    a wrong padding and for other damage, but the token's timing may differ. An attacker who can
    submit many ciphertexts could use that difference to decrypt secrets, above all with `pkcs1`.
    Anybody who has the public key can also make a valid ciphertext.

    The token checks the PIN at each call. The PIN is not sent to a different token that merely has
    the same label or key id.

    Args:
        encrypted: What `encrypt` returned, or a file that `ciphermq hsm wrap` wrote.
        token: The token's label or serial number. The default is the token that has the key.
        module: The path of the token's PKCS#11 module. The default is the installed module that
            finds the token.
        pin: The token's PIN. The default is `$CIPHERMQ_PIN`.

    Returns:
        The secret.

    Raises:
        PinError: The PIN is missing, wrong or locked.
        TokenError: The token lacks the key, or refuses a request.
        IdentityError: `encrypted` is damaged, or for another key.
        UsageError: The token or module is ambiguous.
        TokenAway: The token is unavailable.
    """
    wrapped = wrapping.decode(encrypted, "what was encrypted")
    known = _pin(pin)
    if known is None:
        raise PinError(f"the token's PIN is missing: give it with pin=, or in ${VARIABLE}")
    address = wrapped.find_token(module, token)
    return wrapped.open(Token(address, known), wrapping.FILE, "what was encrypted")


def _pin(given: str | None) -> Pin | None:
    return from_environment() if given is None else Pin(given)

"""Decrypts session keys with a receiver's P-256 private key on a hardware token."""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq.crypto.keystore import hpke, keys
from ciphermq.crypto.keystore.pkcs11.lookup import ExpectedKey, fingerprint
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import TokenError, WrapRefused
from ciphermq.protocol.suites import SESSION_KEY_SIZE, Suite


def receiving_point(public: PublicKey, name: str) -> bytes:
    """Return a P-256 public key as the uncompressed point that senders seal to.

    Raises `TokenError` for any other kind of key. `name` names the key in the message.
    """
    if not isinstance(public, ec.EllipticCurvePublicKey) or public.curve.name != "secp256r1":
        raise TokenError(f"{name} can't be a receiver's: that must be on P-256")
    return public.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


class TokenOpener:
    """An `Opener` whose private key is on a token. Each session key takes one call to the token."""

    suite: Final = Suite.P256
    blocking: Final = True

    def __init__(self, token: Token, object_id: bytes, public_key: bytes) -> None:
        """Refer to the key with the id `object_id` on `token`.

        `public_key` is the key's uncompressed point. This does not call the token, which may be
        unavailable.
        """
        self.token = token
        self.object_id = object_id
        self.public_key = public_key
        self.key_id = keys.key_id(self.suite, public_key)
        public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), public_key)
        token.expect(ExpectedKey(object_id, fingerprint(public)))

    def __repr__(self) -> str:
        return f"<P256 private key {self.key_id.hex()}, {self.object_id.hex()} on {self.token}>"

    @classmethod
    def find(cls, token: Token, object_id: bytes) -> TokenOpener:
        """Look up the key with this id on `token`, test it, and return its opener.

        Raises `TokenKeyUnclear` if the id does not identify exactly one key. Raises `TokenError` if
        the key is not on P-256, or if its public and private keys don't match.
        """
        name = f"the key {object_id.hex()} on {token}"
        opener = cls(token, object_id, receiving_point(token.public_key(object_id), name))
        opener.check()
        return opener

    @classmethod
    def make(cls, token: Token, label: str = "CipherMQ receiver") -> TokenOpener:
        return cls.find(token, token.make_p256(label, may=("derive",)))

    def check(self) -> None:
        """Seal a test value to the key, and raise `TokenError` if the token can't open it."""
        probe = bytes(SESSION_KEY_SIZE)
        try:
            opened = self.unwrap(keys.wrap(self.suite, self.public_key, probe, b""), b"")
        except WrapRefused:
            opened = b""
        if opened != probe:
            raise TokenError(
                f"the key {self.object_id.hex()} on {self.token} can't decrypt what is sealed to "
                "its public half: they are not a pair"
            )

    def unwrap(self, wrap: bytes, info: bytes) -> bytes:
        if len(wrap) != self.suite.wrap_size:
            raise WrapRefused(
                f"the session key can't be decrypted: {len(wrap)} bytes, not {self.suite.wrap_size}"
            )
        point = hpke.check_point(wrap[: hpke.POINT_SIZE])
        shared = self.token.ecdh(self.object_id, point)
        return hpke.open_sealed(shared, self.public_key, wrap, info)

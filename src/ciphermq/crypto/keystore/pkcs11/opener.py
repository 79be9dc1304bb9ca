"""A receiver's P-256 key on a token."""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq._common import limits
from ciphermq.crypto.keystore import files, hpke, keys
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import IdentityError, TokenError, WrapRefused
from ciphermq.protocol.envelope import KEY_ID_SIZE
from ciphermq.protocol.suites import SESSION_KEY_SIZE, Suite


def receiving_point(public: PublicKey, name: str) -> bytes:
    """The uncompressed point of a P-256 key, to which senders seal. `TokenError`, with `name`, for
    a key of another kind."""
    if not isinstance(public, ec.EllipticCurvePublicKey) or public.curve.name != "secp256r1":
        raise TokenError(f"{name} can't be a receiver's: that must be on P-256")
    return public.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


class TokenOpener:
    """Opens each session key with one call to the token
    (`ciphermq.crypto.keystore.interface.Opener`)."""

    suite: Final = Suite.P256
    blocking: Final = True

    def __init__(self, token: Token, object_id: bytes, public_key: bytes) -> None:
        """`object_id`: the key's id on the token; `public_key`: its uncompressed point. Does not
        call the token, which may be unavailable."""
        self.token = token
        self.object_id = object_id
        self.public_key = public_key
        self.key_id = keys.key_id(self.suite, public_key)

    def __repr__(self) -> str:
        return f"<P256 private key {self.key_id.hex()}, {self.object_id.hex()} on {self.token}>"

    @classmethod
    def find(cls, token: Token, object_id: bytes) -> TokenOpener:
        """The key of that id on `token`, for a receiver.

        Raises `TokenKeyUnclear`, or `TokenError` for a key of another kind or whose halves don't
        match.
        """
        name = f"the key {object_id.hex()} on {token}"
        opener = cls(token, object_id, receiving_point(token.public_key(object_id), name))
        opener.check()
        return opener

    @classmethod
    def make(cls, token: Token, label: str = "CipherMQ receiver") -> TokenOpener:
        return cls.find(token, token.make_p256(label, may=("derive",)))

    def check(self) -> None:
        """Open a test value sealed to the public half; `TokenError` when the token can't."""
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


# The file that stands in for a receiver's private key, and says which key on the token it is.
#
#     CIPHERMQ TOKEN KEY    u8 suite | 16 bytes key id | public key | id on the token
#
# The file holds no secret. With the public key in it, a receiver can start while its token is away.
# The token itself is named in ``identity.toml``.


_HEAD: Final = 1 + KEY_ID_SIZE
_ID_AT: Final = _HEAD + Suite.P256.public_key_size


def encode_reference(opener: TokenOpener) -> bytes:
    """The file's content."""
    head = bytes([opener.suite]) + opener.key_id
    return armour(files.REFERENCE, head + opener.public_key + opener.object_id)


def decode_reference(data: bytes, what: str, token: Token | None) -> TokenOpener:
    """The key that `data` refers to, on `token`, which is not called. Raises `IdentityError`,
    naming the file as `what`."""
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
    opener = TokenOpener(token, object_id, public_key)
    if opener.key_id != content[1:_HEAD]:
        raise IdentityError(f"{what} is damaged: it does not hold the key that it names")
    return opener

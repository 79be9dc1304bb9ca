"""A token for the rest of the program. Any thread may call its methods, except an event loop's:
they block until the token has answered.

A session that no longer works (the token was unplugged and put back, or another program reset it)
is replaced once, silently. If the new session fails too, `TokenAway` is raised, and the caller may
try again later.

A login counts for all sessions of a process, and a token that is logged in checks no PIN. So each
`Token` logs out and in again at its first use, and shares only a session that has its own PIN.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Final, TypeVar

from ciphermq.crypto.keystore.guarded import Guarded
from ciphermq.crypto.keystore.pkcs11 import library, lookup
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.library import Stale
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.private_key import PrivateKey
from ciphermq.crypto.keystore.pkcs11.session import (
    TOKEN_TIMEOUT,
    KeyInfo,
    ModuleThread,
    TokenSession,
    open_session,
    thread_of,
)
from ciphermq.errors import PinError, TokenError, UsageError, WrapRefused

TOKEN_KEY_TIMEOUT: Final = 600.0
"""Timeout for making a key on a token. An RSA key takes a smart card minutes."""


T = TypeVar("T")

_refused: Guarded[tuple[TokenAddress, Pin], str] = Guarded[
    tuple[TokenAddress, Pin], str
]().kept_at_forks()
"""The PINs that a token has refused in this process or before its fork, and the error. The address
has both label and serial number."""


class Token:
    """One token, with its PIN."""

    def __init__(
        self, address: TokenAddress, pin: Pin | None, *, timeout: float = TOKEN_TIMEOUT
    ) -> None:
        """Does not call the token, which may be unavailable. `pin`: None is enough for public
        objects."""
        if not address.label and not address.serial:
            raise UsageError("choose a token: give its label or its serial number")
        self.address = address
        self._pin = pin
        self._timeout = timeout
        self._expected: frozenset[lookup.ExpectedKey] = frozenset()
        self._serial = address.serial
        """The serial number of a token that is known to be this one."""
        self.on_serial: Callable[[str], None] | None = None
        """Called with the serial number when `check_private` first succeeds."""
        self._reached: TokenAddress | None = None
        """Label and serial number of the token of the last session, which has accepted the PIN."""

    def expect(self, key: lookup.ExpectedKey, serial: str = "") -> None:
        """Identify the token by this key before each login (`lookup`). `serial`: of the token on
        which the key was seen."""
        self._expected |= {key}
        self._serial = self._serial or serial

    def expect_serial(self, serial: str) -> None:
        """Take the token of this serial number for this one, if it hides its keys."""
        self._serial = self._serial or serial

    def full_address(self) -> TokenAddress:
        """The address to store: with the serial number, which identifies a token that hides its
        public keys."""
        return self.address._replace(serial=self._do(lambda session: session.address.serial))

    def __repr__(self) -> str:
        return f"<{self.address} of {self.address.module}>"

    def __str__(self) -> str:
        return str(self.address)

    def call_counts(self) -> dict[str, int]:
        """How often this process has called tokens through this token's module, by operation."""
        with thread_of(self.address.module).calls.lock() as calls:
            return dict(calls)

    # --- private keys ---------------------------------------------------------------------------

    def ecdh(self, key_id: bytes, point: bytes) -> bytes:
        """ECDH with the private P-256 key and `point` (uncompressed, and on the curve): the
        x-coordinate, 32 bytes."""
        return self._do(
            lambda session: self._use(
                session, key_id, "ecdh", lambda key, pin: key.ecdh(point, pin), pin_first=False
            )
        )

    def sign(self, key_id: bytes, digest: bytes) -> bytes:
        """The ECDSA signature over `digest`, in DER; `s` may be high or low, as the device gives
        it."""
        return self._do(
            lambda session: self._use(
                session, key_id, "sign", lambda key, pin: key.sign(digest, pin)
            )
        )

    def decrypt(self, key_id: bytes, ciphertext: bytes, *, oaep: bool) -> bytes:
        """Decrypt with the RSA key: OAEP with SHA-1, which every device has, or PKCS#1 v1.5.

        Raises `WrapRefused` if `ciphertext` does not decrypt, whatever error the device reports.
        """

        def use(key: PrivateKey, pin: str | None) -> bytes:
            decrypt = key.decrypt_oaep if oaep else key.decrypt_pkcs1
            return decrypt(ciphertext, pin)

        def open_it(session: TokenSession) -> bytes:
            try:
                return self._use(session, key_id, "decrypt", use)
            except (Stale, TokenError) as error:
                lost = isinstance(error, Stale) and not session.answers()
                if library.may_be_the_content(error) and not lost:
                    raise WrapRefused(f"{self.address} does not decrypt it: {error}") from error
                raise

        return self._do(open_it)

    def _use(
        self,
        session: TokenSession,
        key_id: bytes,
        what: str,
        use: Callable[[PrivateKey, str | None], bytes],
        *,
        pin_first: bool = True,
    ) -> bytes:
        """Call `use` with the key, and with the PIN if the key needs it for each use.

        `pin_first`: whether a key that is marked so gets the PIN at once. Not every token marks its
        keys, so after an error about a missing login the call is repeated with the PIN. The token
        accepts none if its session is logged out.
        """
        key = session.private(key_id)
        pin = self._pin
        if pin is None or not (key.wants_pin and pin_first):
            try:
                with session.calling(what):
                    return use(key, None)
            except Stale as stale:
                if pin is None or not library.misses_login(stale):
                    raise
        with _offering_pin(session.address, pin), session.calling(what):
            return use(key, pin.reveal())

    # --- reading --------------------------------------------------------------------------------

    def public_key(self, key_id: bytes) -> PublicKey:
        """The public half of the key of that id. Raises `TokenKeyUnclear`, which lists the keys
        there."""
        return self._do(lambda session: session.public(key_id))

    def public_ids(self) -> set[bytes]:
        """The ids of the public key objects. Some tokens show them only after a login."""
        return self._do(TokenSession.public_ids)

    def has_certificate(self, key_id: bytes) -> bool:
        """Whether the token shows a certificate of that id."""
        return bool(self._do(lambda session: session.certified_keys(key_id)))

    def check_private(self, key_id: bytes) -> None:
        """Check that the token has exactly one private key of that id; raises as `public_key`
        does."""
        self._do(lambda session: session.private(key_id))
        if (tell := self.on_serial) is not None:
            self.on_serial = None
            tell(self._serial)

    def private_keys(self) -> list[KeyInfo]:
        return self._do(TokenSession.private_keys)

    # --- changing -------------------------------------------------------------------------------

    def make_p256(self, label: str, *, may: Sequence[str], key_id: bytes | None = None) -> bytes:
        """Make a P-256 key for the uses in `may` (``derive``, ``sign``), and return its id."""
        return self._make(key_id, lambda session, new: session.make_p256(new, label, may=may))

    def make_rsa(self, label: str, bits: int, *, key_id: bytes | None = None) -> bytes:
        """Make an RSA key for decryption, and return its id. A smart card needs minutes for it."""
        return self._make(key_id, lambda session, new: session.make_rsa(new, label, bits))

    def import_p256(
        self, label: str, scalar: bytes, point: bytes, *, key_id: bytes | None = None
    ) -> bytes:
        """Import a P-256 key, and return its id."""
        return self._make(
            key_id, lambda session, new: session.import_p256(new, label, scalar, point)
        )

    def destroy(self, key_id: bytes) -> None:
        """Delete the key of that id from the token, for ever."""
        self._do(lambda session: session.destroy(key_id))

    def change_pin(self, new: Pin) -> None:
        old = self._pin
        if old is None:
            raise UsageError("a change of the PIN needs the old PIN")
        self._do(lambda session: session.change_pin(old, new))
        self._pin = new

    def _make(self, key_id: bytes | None, make: Callable[[TokenSession, bytes], None]) -> bytes:
        def work(session: TokenSession) -> bytes:
            used = session.ids()
            new = key_id if key_id is not None else _free_id(used)
            if new in used:
                raise TokenError(
                    f"{self.address} has something of id {new.hex()} already: choose another id"
                )
            make(session, new)
            return new

        return self._do(work, timeout=TOKEN_KEY_TIMEOUT)

    # --- sessions -------------------------------------------------------------------------------

    def _do(self, work: Callable[[TokenSession], T], *, timeout: float | None = None) -> T:
        owner = thread_of(self.address.module)
        limit = self._timeout if timeout is None else timeout
        return owner.do(lambda at: self._in_session(at, work), timeout=limit)

    def _in_session(self, owner: ModuleThread, work: Callable[[TokenSession], T]) -> T:
        """Run `work` in a session. Called in the module's thread."""
        has_pin = self._pin is not None
        session = None if self._reached is None else owner.sessions.get((self._reached, has_pin))
        if session is not None and session.pin == self._pin:
            try:
                result: T = work(session)
            except Stale:
                # The token is missing, or was put back: only a new session shows which.
                del owner.sessions[session.address, has_pin]
                session.close()
            else:
                return result
        session = self._open(owner)
        try:
            return work(session)
        except Stale as stale:
            del owner.sessions[session.address, has_pin]
            wants_pin = library.misses_login(stale) and session.answers()
            session.close()
            if wants_pin:
                # Waiting would not help: the login has just worked.
                raise TokenError(
                    f"{self.address} reports that no user is logged in, right after it accepted "
                    "the PIN: the key needs the PIN for each use, and the token accepts none for "
                    "this one. Use a key without CKA_ALWAYS_AUTHENTICATE"
                ) from stale
            raise library.away(f"{self.address} ({stale})") from stale

    def _open(self, owner: ModuleThread) -> TokenSession:
        try:
            try:
                return self._replace_session(owner)
            except TokenError as error:
                if not library.is_logged_in(error):
                    raise
            owner.reinitialise()  # ends the login, so that the token checks this PIN
            return self._replace_session(owner)
        except Stale as stale:
            raise library.away(f"{self.address} ({stale})") from stale

    def _replace_session(self, owner: ModuleThread) -> TokenSession:
        found = lookup.find_token(owner, self.address, self._expected, self._serial)
        key = (found.address, self._pin is not None)
        with nullcontext() if self._pin is None else _offering_pin(found.address, self._pin):
            if (former := owner.sessions.pop(key, None)) is not None:
                former.close()
            session = open_session(owner, found.address, found.token, self._pin)
        owner.sessions[key] = session
        self._reached = found.address
        self._serial = self._serial or found.address.serial
        return session


@contextmanager
def _offering_pin(address: TokenAddress, pin: Pin) -> Iterator[None]:
    """The block sends the PIN to the token at `address`.

    Raises `PinError` at once if the token has refused it before.
    """
    with _refused.lock() as refused:
        said = refused.get((address, pin))
    if said is not None:
        raise PinError(said)
    try:
        yield
    except PinError as error:
        with _refused.lock() as refused:
            refused[address, pin] = str(error)
        raise


def _free_id(used: set[bytes]) -> bytes:
    """A key id that is not in use."""
    while (new := secrets.token_bytes(8)) in used:
        pass
    return new

"""The interface through which the rest of the program uses a token.

The methods of `Token` block until the token has answered. Any thread may call them, except one that
runs an event loop.

A session stops working when the token is unplugged and reconnected, or when another program resets
it. Such a session is replaced once, silently. If the new session fails too, `TokenAway` is raised,
and the caller may try again later.

OpenSC reads a card's label and keys only once. It misses the keys that another process makes or
deletes, and can miss that the card was wiped or swapped. So the module is reinitialised before a
key is reported as missing, before each change, and before a PIN goes to a token that may be new.

A login applies to all sessions of a process, and a token that is already logged in does not check a
PIN. A wrong PIN could therefore go unnoticed. So each `Token` object logs out and in again at its
first use, and only shares a session that was opened with the same PIN.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Final

from ciphermq._common.local_variables import holds_secrets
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
    spare_last_attempt,
    thread_of,
)
from ciphermq.errors import (
    PinError,
    TokenAway,
    TokenError,
    TokenKeyUnclear,
    UsageError,
    WrapRefused,
)

TOKEN_KEY_TIMEOUT: Final = 600.0
"""The timeout for generating a key on a token. An RSA key takes minutes on a smart card."""


_refused: Guarded[tuple[TokenAddress, Pin], str] = Guarded[
    tuple[TokenAddress, Pin], str
]().kept_at_forks()
"""The PINs that tokens have refused, in this process or in its parent before the fork. Maps a
token's address and a PIN to the error message, so that the PIN is never sent to that token again.
The address has the label and serial number that the token itself reports, so the refusal is found
whichever of the two a caller has used to name the token.
"""


class Token:
    """A hardware token, together with the PIN for logging in to it."""

    def __init__(
        self, address: TokenAddress, pin: Pin | None, *, timeout: float = TOKEN_TIMEOUT
    ) -> None:
        """Store the token's address and PIN, without calling the token, which may be unavailable.

        `pin` may be None if only public objects will be read.
        """
        if not address.label and not address.serial:
            raise UsageError("choose a token: give its label or its serial number")
        self.address = address
        self._pin = pin
        self._timeout = timeout
        self._expected: frozenset[lookup.ExpectedKey] = frozenset()
        self._serial = address.serial
        """The serial number of the device that holds this token's keys, or empty if it is not known
        yet.
        """
        self.on_serial: Callable[[str], None] | None = None
        """A callback that gets the token's serial number when `check_private` first succeeds."""
        self._session_address: TokenAddress | None = None
        """The label and serial number of the device on which the last session was opened. If this
        object has a PIN, that device has accepted the PIN.
        """

    def expect(self, key: lookup.ExpectedKey, serial: str = "") -> None:
        """Declare that the token should have `key`, so that no other token is sent the PIN.

        `lookup` checks the expected keys before each login. `serial` is the serial number of the
        token on which the key was seen, if known.
        """
        self._expected |= {key}
        self._serial = self._serial or serial

    def expect_serial(self, serial: str) -> None:
        """Record the serial number, which identifies a token that hides its public keys."""
        self._serial = self._serial or serial

    def full_address(self) -> TokenAddress:
        """Return the token's address with its serial number, for storing in a file.

        The serial number identifies a token that hides its public keys.
        """
        return self.address._replace(serial=self._do(lambda session: session.address.serial))

    def __repr__(self) -> str:
        return f"<{self.address} of {self.address.module}>"

    def __str__(self) -> str:
        return str(self.address)

    # --- private keys ---------------------------------------------------------------------------

    def ecdh(self, key_id: bytes, point: bytes) -> bytes:
        """Run ECDH between a private P-256 key and `point`, and return the 32-byte x-coordinate.

        `point` must be uncompressed, and the caller must have checked that it is on the curve.
        """
        return self._do(
            lambda session: self._use(
                session, key_id, "ecdh", lambda key, pin: key.ecdh(point, pin), pin_first=False
            )
        )

    def sign(self, key_id: bytes, digest: bytes) -> bytes:
        """Return the ECDSA signature over `digest`, in DER.

        The signature is returned as the token made it: its `s` is not normalised to the low value.
        """
        return self._do(
            lambda session: self._use(
                session, key_id, "sign", lambda key, pin: key.sign(digest, pin)
            )
        )

    def decrypt(self, key_id: bytes, ciphertext: bytes, *, oaep: bool) -> bytes:
        """Decrypt with an RSA key, using OAEP with SHA-1 (which every device has) or PKCS#1 v1.5.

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

    @holds_secrets
    def _use(
        self,
        session: TokenSession,
        key_id: bytes,
        what: str,
        use: Callable[[PrivateKey, str | None], bytes],
        *,
        pin_first: bool = True,
    ) -> bytes:
        """Call `use` with a private key, and with the PIN if the key needs the PIN for each use.

        `use` is normally first called without the PIN. If that call fails for lack of a login, it
        is repeated with the PIN, because not every token marks the keys that need one. The repeat
        fails too if the whole session has been logged out.

        The call without the PIN is skipped if the key is marked as needing the PIN and `pin_first`
        is true.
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
            if not key.wants_pin:  # another process may have logged us out, and changed the PIN
                spare_last_attempt(session.address, session.token)
            return use(key, pin.reveal())

    # --- reading --------------------------------------------------------------------------------

    def public_key(self, key_id: bytes) -> PublicKey:
        """Return the public key with this id.

        Raises `TokenKeyUnclear` unless the token has exactly one such key. If there is no such key,
        the message lists the keys that the token has.
        """
        return self._do(lambda session: session.public(key_id))

    def public_ids(self) -> set[bytes]:
        """Return the ids of the public key objects. Some tokens show them only after a login."""
        return self._do(TokenSession.public_ids)

    def has_certificate(self, key_id: bytes) -> bool:
        """Return whether the token shows a certificate with this id."""
        return bool(self._do(lambda session: session.certified_keys(key_id)))

    def check_private(self, key_id: bytes) -> None:
        """Raise `TokenKeyUnclear` unless the token has exactly one private key with this id."""
        self._do(lambda session: session.private(key_id))
        if (tell := self.on_serial) is not None:
            self.on_serial = None
            tell(self._serial)

    def check_present(self) -> None:
        """Raise `TokenAway` unless the token answers now. This uses no private key."""

        def check(session: TokenSession) -> None:
            if not session.answers():
                raise Stale("it doesn't answer")

        self._do(check)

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
        """Permanently delete the key with this id from the token."""
        self._change(lambda session: session.destroy(key_id), self._timeout)

    def change_pin(self, new: Pin) -> None:
        old = self._pin
        if old is None:
            raise UsageError("a change of the PIN needs the old PIN")
        self._change(lambda session: session.change_pin(old, new), self._timeout)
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

        return self._change(work, TOKEN_KEY_TIMEOUT)

    # --- sessions -------------------------------------------------------------------------------

    def _do[T](self, work: Callable[[TokenSession], T]) -> T:
        """Run `work`, which leaves the token as it is, and so may be repeated."""

        def job(owner: ModuleThread) -> T:
            if self._session_address is not None:
                with suppress(Stale, TokenKeyUnclear):
                    return work(self._current_session(owner, self._session_address))
            # This is the first use, or a key is missing, or the session no longer works. The token
            # may have been unplugged, or unplugged and reconnected. Only a new session shows which.
            session = self._fresh_session(owner)
            try:
                return work(session)
            except Stale as stale:
                raise self._explain(stale, session) from stale

        return thread_of(self.address.module).do(job, timeout=self._timeout)

    def _change[T](self, work: Callable[[TokenSession], T], timeout: float) -> T:
        """Run `work` once, on the token's current keys. A refusal raises `TokenError`."""

        def job(owner: ModuleThread) -> T:
            session = self._fresh_session(owner)
            try:
                return work(session)
            except Stale as stale:
                if session.answers():
                    raise TokenError(str(library.refusal(str(self), stale))) from stale
                raise library.unavailable(str(self), stale) from stale

        return thread_of(self.address.module).do(job, timeout=timeout)

    def _current_session(self, owner: ModuleThread, address: TokenAddress) -> TokenSession:
        """Return the open session, or a new one if another `Token` object has ended it."""
        session = owner.sessions.get((address, self._pin is not None))
        return session if session is not None and session.pin == self._pin else self._open(owner)

    def _fresh_session(self, owner: ModuleThread) -> TokenSession:
        """Return a new session, after the module has read its tokens again."""
        owner.reinitialise()
        return self._open(owner)

    def _explain(self, stale: Stale, session: TokenSession) -> TokenAway | TokenError:
        """Return the error for a call that has failed in a new session."""
        if not session.answers():
            return library.unavailable(str(self), stale)
        if library.misses_login(stale):
            # The token says that nobody is logged in, although the login has just succeeded.
            # Waiting would not help, so don't return `TokenAway`, after which callers retry.
            return TokenError(
                f"{self.address} reports that no user is logged in, right after it accepted "
                "the PIN: the key needs the PIN for each use, and the token accepts none for "
                "this one. Use a key without CKA_ALWAYS_AUTHENTICATE"
            )
        return library.unavailable(str(self), library.refusal(str(self), stale))

    def _open(self, owner: ModuleThread) -> TokenSession:
        try:
            try:
                return self._replace_session(owner)
            except TokenError as error:
                if not library.is_logged_in(error):
                    raise
            # The process is already logged in to the token, so the token has not checked our PIN.
            # Reinitialise the module to end that login, and log in again.
            owner.reinitialise()
            return self._replace_session(owner)
        except Stale as stale:
            raise library.unavailable(str(self), stale) from stale

    def _replace_session(self, owner: ModuleThread) -> TokenSession:
        found = lookup.find_token(owner, self.address, self._expected, self._serial)
        key = (found.address, self._pin is not None)
        with nullcontext() if self._pin is None else _offering_pin(found.address, self._pin):
            if self._pin is not None and self._session_address is not None:
                spare_last_attempt(found.address, found.token)
            if (former := owner.sessions.pop(key, None)) is not None:
                former.close()
            session = open_session(owner, found.address, found.token, self._pin)
        owner.sessions[key] = session
        self._session_address = found.address
        self._serial = self._serial or found.address.serial
        return session


@contextmanager
def _offering_pin(address: TokenAddress, pin: Pin) -> Iterator[None]:
    """Guard a block that sends `pin` to the token at `address`, and remember if the PIN is refused.

    Raises `PinError` without running the block if the token has refused this PIN before.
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
    """Return a random key id that is not in `used`."""
    while (new := secrets.token_bytes(8)) in used:
        pass
    return new

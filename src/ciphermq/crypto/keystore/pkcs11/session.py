"""The one thread that calls a PKCS#11 module, and its sessions on tokens.

A PKCS#11 module keeps state for the whole process (a logout in one session logs all of them out),
does not survive a fork, and blocks for as long as the device does. So each module has its own
thread. The thread starts at the first use, and again in a forked child. It loads the module and
runs jobs one after the other. No other thread touches the module's objects.

Callers wait for a job's result with a timeout. A call into the module that hangs can't be
cancelled, so its caller gets `TokenAway`. A queued job is skipped if its caller has already timed
out.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from ciphermq._common.linux_only import refuse_on_windows
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import ProcessMark, this_process
from ciphermq.crypto.keystore.guarded import Guarded
from ciphermq.crypto.keystore.pkcs11 import library, objects
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.library import Stale, explained
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey, get
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.private_key import PrivateKey
from ciphermq.errors import TokenAway, TokenError, TokenKeyUnclear

refuse_on_windows("a hardware token")

import pkcs11
from pkcs11 import Attribute, KeyType, Mechanism, ObjectClass, TokenFlag
from pkcs11.exceptions import PKCS11Error, TokenWriteProtected

TOKEN_TIMEOUT: Final = 30.0
"""The timeout of one operation on a token, including the wait for operations queued before it. An
RSA-4096 operation takes seconds on a smart card.
"""


class _Job[T]:
    """A function to run in the module's thread, and its result."""

    def __init__(self, work: Callable[[ModuleThread], T]) -> None:
        self._work = work
        self._ended = threading.Event()
        self._result: T
        self._error: BaseException | None = None
        self._abandoned = False

    def run(self, owner: ModuleThread) -> None:
        """Run the job. Called in the module's thread."""
        if self._abandoned:  # the caller has stopped waiting
            return
        try:
            self._result = self._work(owner)
        except BaseException as error:  # noqa: BLE001
            # `wait` raises the error again in the caller's thread.
            self._error = error
        self._ended.set()

    def wait(self, seconds: float, what: str) -> T:
        """Wait for the job's result. Called in the caller's thread."""
        if not self._ended.wait(seconds):
            self._abandoned = True
            raise TokenAway(
                f"{what} has not answered within {seconds:g} s: check whether the device is "
                "connected and its driver runs"
            )
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # avoids a reference cycle between this frame and the error
        return self._result


class ModuleThread:
    """The thread that makes all calls to the module at `path`. Get an instance from `thread_of`."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.calls: Guarded[str, int] = Guarded()
        """The number of calls to tokens, by operation. They are counted because they are slow."""
        self.sessions: dict[tuple[TokenAddress, bool], TokenSession] = {}
        """The open sessions, keyed by the token's address (with label and serial number) and by
        whether the session has logged in. Only the module's thread may use them.
        """
        self._module: Any = None
        self._jobs: queue.SimpleQueue[_Job[Any]] = queue.SimpleQueue()
        threads.Thread(target=self._work, name=f"ciphermq token {path}", daemon=True).start()

    def do[T](self, work: Callable[[ModuleThread], T], *, timeout: float = TOKEN_TIMEOUT) -> T:
        """Run `work` in the module's thread, and return its result or raise its error.

        Raises `TokenAway` if no result arrives within `timeout` seconds. The time spent waiting for
        earlier jobs counts too.
        """
        job = _Job(work)
        self._jobs.put(job)
        return job.wait(timeout, f"the token module {self.path}")

    def module(self) -> Any:
        """Return the initialised module, loading it if needed. Call in the module's thread only."""
        if self._module is None:
            self._module = library.load(self.path)
        library.initialise(self._module, self.path)
        return self._module

    @property
    def is_initialised(self) -> bool:
        """Whether the module is loaded and initialised. Only the module's thread may ask this."""
        return self._module is not None and self._module.initialized

    def reinitialise(self) -> None:
        """Finalise the module, so that its next use initialises it again. This ends every session.

        Some modules notice a reconnected token only when they are initialised, and OpenSC reads a
        card's keys only then. Call in the module's thread only.
        """
        self.sessions.clear()
        if self.is_initialised:
            library.finalise(self._module)

    def count(self, what: str) -> None:
        """Count a call to a token."""
        with self.calls.lock() as calls:
            calls[what] = calls.get(what, 0) + 1

    def _work(self) -> None:
        while True:
            # Don't assign the job to a variable. The variable would keep the finished job and its
            # data in memory while the thread waits for the next job.
            self._jobs.get().run(self)


_module_threads: Guarded[tuple[ProcessMark, str], ModuleThread] = Guarded[
    tuple[ProcessMark, str], ModuleThread
]().kept_at_forks()
"""The thread of each PKCS#11 module, by process and module path.

After a fork, the child process keeps the parent's entries in this map, although it doesn't use
them. If the child removed those entries, garbage collection would finalise the modules that it has
inherited.
"""


def thread_of(path: str) -> ModuleThread:
    """Return this process's thread for the module at `path`, starting it if needed.

    A forked child gets a new thread, because its parent's thread did not survive the fork and its
    parent's sessions can't be used.
    """
    key = (this_process(), path)
    with _module_threads.lock() as owners:
        owner = owners.get(key)
        if owner is None:
            owner = owners[key] = ModuleThread(path)
        return owner


_MAY: Final = {
    "sign": Attribute.SIGN,
    "decrypt": Attribute.DECRYPT,
    "derive": Attribute.DERIVE,
}


class KeyInfo(msgspec.Struct, frozen=True):
    """A private key on a token, as the token describes it."""

    id: str
    """The key's id on the token, in hexadecimal."""
    label: str
    kind: str
    """The key's type, such as ``EC P-256`` or ``RSA 2048``."""
    may: tuple[str, ...]
    """The operations that the key allows: any of ``sign``, ``decrypt`` and ``derive``."""
    extractable: bool
    made_here: bool
    """Whether the key was generated on the token, rather than imported."""
    wants_pin: bool = False
    """Whether the key needs the PIN for each use, and not only at the login."""
    public: bool = True
    """Whether the matching public key is on the token too. CipherMQ can't use a private key without
    it.
    """


class TokenSession:
    """An open session on a token. It is logged in if it was opened with a PIN."""

    def __init__(
        self, address: TokenAddress, token: Any, session: Any, owner: ModuleThread, pin: Pin | None
    ) -> None:
        """Use `open_session` instead."""
        self.address = address
        self.pin = pin
        """The PIN that the token has accepted for this session."""
        self.token = token
        self._session = session
        self._owner = owner
        self._private: dict[bytes, PrivateKey] = {}

    @contextmanager
    def calling(self, what: str) -> Iterator[None]:
        """Count a call to the token, and translate its errors."""
        self._owner.count(what)
        with explained(str(self.address)):
            yield

    # --- keys -----------------------------------------------------------------------------------

    def private(self, key_id: bytes) -> PrivateKey:
        """Return the private key with this id, which must be unique. The result is cached."""
        if key_id not in self._private:
            found = self._only(ObjectClass.PRIVATE_KEY, key_id)
            with self.calling("read"):
                self._private[key_id] = PrivateKey(found, self._session, self._name(key_id))
        return self._private[key_id]

    def public(self, key_id: bytes) -> PublicKey:
        """Return the public key with this id, from any object on the token that contains it."""
        with self.calling("find"):
            alone = not self._find(ObjectClass.PUBLIC_KEY, key_id) and (
                self._find(ObjectClass.PRIVATE_KEY, key_id)
                or self._find(ObjectClass.CERTIFICATE, key_id)
            )
        if alone:
            return self._public_elsewhere(key_id)
        found = self._only(ObjectClass.PUBLIC_KEY, key_id)
        with self.calling("read"):
            return objects.of_public_object(found, self._name(key_id))

    def public_keys(self, key_id: bytes) -> list[PublicKey]:
        """Return the usable public keys in the public or private key objects with this id."""
        found = []
        with self.calling("read"):
            for each in self._find(ObjectClass.PUBLIC_KEY, key_id):
                with suppress(TokenError):  # skip another program's key of a kind that we can't use
                    found.append(objects.of_public_object(each, self._name(key_id)))
            private = self._find(ObjectClass.PRIVATE_KEY, key_id)
            return found or [key for key in map(objects.of_private_object, private) if key]

    def certified_keys(self, key_id: bytes) -> list[PublicKey]:
        """Return the public key of each certificate that the token stores under this id.

        These need not match the token's private key, because a certificate may be left over from an
        earlier key that had the same id.
        """
        with self.calling("read"):
            certificates = self._find(ObjectClass.CERTIFICATE, key_id)
            return [key for each in certificates if (key := objects.of_certificates([each]))]

    def public_ids(self) -> set[bytes]:
        """Return the ids of the public key objects. Some tokens show them only after a login."""
        with self.calling("find"):
            found = list(self._session.get_objects({Attribute.CLASS: ObjectClass.PUBLIC_KEY}))
            return {get(each, Attribute.ID, b"") for each in found}

    def _public_elsewhere(self, key_id: bytes) -> PublicKey:
        """Return the public key for a private key that has no public key object on the token.

        The public key is read from the private key object or from the key's certificate. Raises
        `TokenKeyUnclear` if neither contains it.
        """
        with self.calling("read"):
            found = self._find_public_elsewhere(key_id)
        if found is None:
            raise TokenKeyUnclear(
                f"{self._name(key_id)} has no public half there, neither an object of its own nor "
                f"a certificate: {objects.how_to_add(key_id.hex())}"
            )
        return found

    def _find_public_elsewhere(self, key_id: bytes) -> PublicKey | None:
        for key in self._find(ObjectClass.PRIVATE_KEY, key_id):
            if (found := objects.of_private_object(key)) is not None:
                return found
        return objects.of_certificates(self._find(ObjectClass.CERTIFICATE, key_id))

    def private_keys(self) -> list[KeyInfo]:
        with self.calling("find"):
            found = list(self._session.get_objects({Attribute.CLASS: ObjectClass.PRIVATE_KEY}))
            return [self._describe(key) for key in found]

    def _describe(self, key: Any) -> KeyInfo:
        key_id = get(key, Attribute.ID, b"")
        return KeyInfo(
            id=key_id.hex(),
            label=get(key, Attribute.LABEL, ""),
            kind=_kind(key),
            may=tuple(name for name, attribute in _MAY.items() if get(key, attribute, False)),
            extractable=bool(get(key, Attribute.EXTRACTABLE, False)),
            made_here=bool(get(key, Attribute.LOCAL, False)),
            wants_pin=bool(get(key, Attribute.ALWAYS_AUTHENTICATE, False)),
            public=bool(self._find(ObjectClass.PUBLIC_KEY, key_id))
            or self._find_public_elsewhere(key_id) is not None,
        )

    def ids(self) -> set[bytes]:
        """Return the ids of all objects on the token, of any kind."""
        with self.calling("find"):
            return {get(each, Attribute.ID, b"") for each in self._session.get_objects()}

    def answers(self) -> bool:
        """Return whether the session works and the token is present."""
        try:
            with self.calling("find"):
                list(self._session.get_objects({Attribute.CLASS: ObjectClass.PRIVATE_KEY}))
        except Stale, TokenError:
            return False
        # Some modules still list the objects of an unplugged token. So also ask the slot whether
        # the token is there.
        return _is_connected(self._owner, self.token)

    def _name(self, key_id: bytes) -> str:
        return f"the key {key_id.hex()} on {self.address}"

    def _find(self, kind: ObjectClass, key_id: bytes) -> list[Any]:
        return list(self._session.get_objects({Attribute.CLASS: kind, Attribute.ID: key_id}))

    def _only(self, kind: ObjectClass, key_id: bytes) -> Any:
        with self.calling("find"):
            found = self._find(kind, key_id)
            if len(found) == 1:
                return found[0]
            names = [f"{_kind(key)} {get(key, Attribute.LABEL, '')!r}" for key in found]
        what = "private" if kind is ObjectClass.PRIVATE_KEY else "public"
        if found:
            raise TokenKeyUnclear(
                f"{self.address} holds {len(found)} {what} keys of id {key_id.hex()}: "
                f"{'; '.join(names)}. Give each an id of its own"
            )
        others = sorted({info.id for info in self.private_keys()})
        raise TokenKeyUnclear(
            f"{self.address} holds no {what} key of id {key_id.hex()}; its private keys have "
            f"{', '.join(others) or 'none at all'}"
        )

    # --- changes --------------------------------------------------------------------------------

    def make_p256(self, key_id: bytes, label: str, *, may: Sequence[str]) -> None:
        """Generate a P-256 key pair on the token. The private key can't be exported."""
        private = {
            Attribute.SIGN: "sign" in may,
            Attribute.DERIVE: "derive" in may,
            **_NOT_EXTRACTABLE,
        }
        public = {Attribute.VERIFY: "sign" in may, Attribute.DERIVE: "derive" in may}

        def make(session: Any) -> None:
            curve = session.create_domain_parameters(
                KeyType.EC,
                {Attribute.EC_PARAMS: pkcs11.util.ec.encode_named_curve_parameters("secp256r1")},
                local=True,
            )
            curve.generate_keypair(
                id=key_id,
                label=label,
                store=True,
                capabilities=0,
                public_template=public,
                private_template=private,
            )

        self._write(make)

    def make_rsa(self, key_id: bytes, label: str, bits: int) -> None:
        """Generate an RSA key pair for decryption. The private key can't be exported."""

        def make(session: Any) -> None:
            session.generate_keypair(
                KeyType.RSA,
                bits,
                id=key_id,
                label=label,
                store=True,
                capabilities=0,
                public_template={Attribute.ENCRYPT: True},
                private_template={Attribute.DECRYPT: True, **_NOT_EXTRACTABLE},
            )

        self._write(make)

    def import_p256(self, key_id: bytes, label: str, scalar: bytes, point: bytes) -> None:
        """Import a private key for ECDH."""
        parameters = pkcs11.util.ec.encode_named_curve_parameters("secp256r1")
        common = {
            Attribute.KEY_TYPE: KeyType.EC,
            Attribute.TOKEN: True,
            Attribute.ID: key_id,
            Attribute.LABEL: label,
            Attribute.EC_PARAMS: parameters,
            Attribute.DERIVE: True,
        }

        def bring(session: Any) -> None:
            session.create_object(
                {
                    **common,
                    Attribute.CLASS: ObjectClass.PRIVATE_KEY,
                    Attribute.PRIVATE: True,
                    Attribute.VALUE: scalar,
                    **_NOT_EXTRACTABLE,
                }
            )
            session.create_object(
                {
                    **common,
                    Attribute.CLASS: ObjectClass.PUBLIC_KEY,
                    Attribute.EC_POINT: b"\x04" + bytes([len(point)]) + point,
                }
            )

        self._write(bring)

    def destroy(self, key_id: bytes) -> None:
        """Delete all objects with this id, such as a public and a private key, if there are any."""
        self._private.pop(key_id, None)

        def delete(session: Any) -> None:
            for each in list(session.get_objects({Attribute.ID: key_id})):
                each.destroy()

        self._write(delete)

    @holds_secrets
    def change_pin(self, old: Pin, new: Pin) -> None:
        self._write(lambda session: session.set_pin(old.reveal(), new.reveal()))
        self.pin = new

    def _write(self, change: Callable[[Any], None]) -> None:
        if not self._session.rw:
            raise TokenError(f"{self.address} refuses the change, because it is write-protected")
        with self.calling("write"):
            change(self._session)

    def close(self) -> None:
        """Close the session, and ignore any error."""
        with suppress(PKCS11Error):  # closing often fails, because the session is already broken
            self._session.close()


_NOT_EXTRACTABLE: Final = {Attribute.SENSITIVE: True, Attribute.EXTRACTABLE: False}


@holds_secrets
def open_session(
    owner: ModuleThread, address: TokenAddress, token: Any, pin: Pin | None
) -> TokenSession:
    """Open a session on `token`, and log in if a PIN is given.

    Raises `Stale`, `PinError` or `TokenError`.
    """
    owner.count("open" if pin is None else "login")
    try:
        with explained(str(address)):
            session = _open(token, pin)
    except Stale as stale:
        if _is_connected(owner, token):
            raise library.refusal(str(address), stale) from stale
        raise
    return TokenSession(address, token, session, owner, pin)


@holds_secrets
def _open(token: Any, pin: Pin | None) -> Any:
    """Open a read-write session if the token allows one, because AWS CloudHSM has no other kind."""
    user_pin = pin.reveal() if pin is not None else None
    if TokenFlag.WRITE_PROTECTED not in token.flags:
        # Not every write-protected token has that flag. Its refusal comes before the PIN is sent.
        with suppress(TokenWriteProtected):
            return token.open(rw=True, user_pin=user_pin, attribute_mapper=objects.mapper())
    return token.open(rw=False, user_pin=user_pin, attribute_mapper=objects.mapper())


def _is_connected(owner: ModuleThread, token: Any) -> bool:
    with suppress(PKCS11Error):
        # OpenSC describes a token from its memory. It looks at the reader when slots are listed.
        owner.module().get_slots(token_present=True)
        return TokenFlag.TOKEN_INITIALIZED in token.slot.get_token().flags
    return False


def tokens(owner: ModuleThread, *, initialised: bool = True) -> list[Any]:
    """Return the connected tokens that are initialised, or the blank ones if not `initialised`."""
    module = owner.module()
    with explained(f"the module {owner.path}"):
        found = []
        for slot in module.get_slots(token_present=True):
            try:
                token = slot.get_token()
            except PKCS11Error:
                continue  # the token was unplugged after the slots were listed, or is unreadable
            if (TokenFlag.TOKEN_INITIALIZED in token.flags) == initialised:
                found.append(token)
    return found


def serial_of(token: Any) -> str:
    """Return a token's serial number as text."""
    serial: bytes = token.serial
    return serial.decode("ascii", "replace").strip()


def spare_last_attempt(address: TokenAddress, token: Any) -> None:
    """Raise `TokenAway` if one more wrong PIN would lock the token. Call before a repeated login.

    The PIN may have changed since the first login. Each running program would then cost the token
    an attempt, and a few programs would lock it.
    """
    with explained(str(address)):
        flags = token.slot.get_token().flags
    if TokenFlag.USER_PIN_FINAL_TRY in flags:
        raise TokenAway(
            f"{address} gets no PIN, since one more wrong PIN would lock it. If the PIN has "
            "changed, stop the programs that have the former one. Then log in with the right PIN, "
            "for example with `pkcs11-tool --login --list-objects`"
        )


def mechanisms_of(token: Any) -> set[str]:
    """Return the PKCS#11 names of the mechanisms that the token has and CipherMQ uses."""
    wanted = (
        Mechanism.ECDH1_DERIVE,
        Mechanism.ECDSA,
        Mechanism.RSA_PKCS_OAEP,
        Mechanism.RSA_PKCS,
        Mechanism.EC_KEY_PAIR_GEN,
        Mechanism.RSA_PKCS_KEY_PAIR_GEN,
    )
    with explained("the token"):
        has = token.slot.get_mechanisms()
    return {mechanism.name for mechanism in wanted if mechanism in has}


def _kind(key: Any) -> str:
    if key.key_type is KeyType.RSA:
        return f"RSA {8 * len(get(key, Attribute.MODULUS, b''))}"
    if key.key_type is KeyType.EC:
        curve = objects.CURVES.get(get(key, Attribute.EC_PARAMS, b""))
        return f"EC P-{curve.key_size}" if curve is not None else "EC, another curve"
    return str(getattr(key.key_type, "name", key.key_type))

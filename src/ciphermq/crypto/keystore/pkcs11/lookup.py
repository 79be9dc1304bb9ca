"""Finds the token that is meant, without a PIN.

A few wrong PINs lock a token, so a PIN must reach only its own. Labels and key ids don't identify a
token: devices of one make share a label, and every guide suggests the same ids. So a caller says
which public keys it expects, and each token with the right name is judged by what it shows before a
login:

    one of those keys               it is the token, or a spare with a copy of the key
    another key under such an id    it is another token
    nothing under those ids         its serial number decides, since some tokens hide public keys.
                                    If none is known, it must show no public keys at all

A certificate can prove the first case, but not the second: it may be left over from another key.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq.crypto.keystore.pkcs11 import library, session
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.library import Stale
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey
from ciphermq.crypto.keystore.pkcs11.session import ModuleThread, serial_of, thread_of
from ciphermq.errors import TokenAway, TokenError, TokenKeyUnclear, UsageError

FINGERPRINT_SIZE: Final = 6
"""Bytes of a fingerprint. It prevents accidents only: a forged token can show any public key."""


class ExpectedKey(NamedTuple):
    """A key by which a token is identified."""

    id: bytes
    fingerprint: bytes


def fingerprint(public: PublicKey) -> bytes:
    """The beginning of the SHA-256 of the key's SubjectPublicKeyInfo."""
    encoded = public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).digest()[:FINGERPRINT_SIZE]


class _Shows(enum.Enum):
    THE_KEY = enum.auto()
    ANOTHER_KEY = enum.auto()
    OTHER_IDS = enum.auto()
    NOTHING = enum.auto()


class Found(NamedTuple):
    """A connected token."""

    address: TokenAddress
    """With both its label and its serial number."""
    shows: _Shows
    token: Any
    """The module's object. Only the module's thread may use it, and only in the same job."""


def _search(
    owner: ModuleThread,
    named: Callable[[TokenAddress], bool],
    expected: Collection[ExpectedKey],
    enough: Callable[[list[Found]], object] | None = None,
) -> list[Found]:
    """The module's tokens; keys are read on those that are `named`. Some modules notice a new token
    only when they are initialised again, which ends all sessions, so that is left out if the tokens
    that the module knows are `enough`."""

    def judged(token: Any) -> Found:
        address = TokenAddress(owner.path, token.label, serial_of(token))
        keys = expected if named(address) else ()
        return Found(address, _shown(owner, address, token, keys), token)

    if owner.is_initialised:
        if enough is not None:
            with suppress(Stale):
                if enough(found := [judged(token) for token in session.tokens(owner)]):
                    return found
        owner.reinitialise()
    return [judged(token) for token in session.tokens(owner)]


def _shown(
    owner: ModuleThread, address: TokenAddress, token: Any, expected: Collection[ExpectedKey]
) -> _Shows:
    if not expected:
        return _Shows.NOTHING
    with closing(session.open_session(owner, address, token, None)) as opened:

        def shown(read: Callable[[bytes], list[PublicKey]]) -> set[ExpectedKey]:
            ids = {key.id for key in expected}
            return {ExpectedKey(each, fingerprint(key)) for each in ids for key in read(each)}

        keys = shown(opened.public_keys)
        if not keys.isdisjoint(expected):
            return _Shows.THE_KEY
        if keys:
            return _Shows.ANOTHER_KEY
        if not shown(opened.certified_keys).isdisjoint(expected):
            return _Shows.THE_KEY
        return _Shows.OTHER_IDS if opened.public_ids() else _Shows.NOTHING


def _own(named: Sequence[Found], serial: str) -> list[Found]:
    """Those of the tokens that may get the PIN, by the table above."""
    proved = [each for each in named if each.shows is _Shows.THE_KEY]
    if proved:
        return [each for each in proved if each.address.serial == serial] or proved
    hiding = [each for each in named if each.shows is not _Shows.ANOTHER_KEY]
    if serial:
        return [each for each in hiding if each.address.serial == serial]
    return [each for each in hiding if each.shows is _Shows.NOTHING]


def find_token(
    owner: ModuleThread, address: TokenAddress, expected: Collection[ExpectedKey], serial: str
) -> Found:
    """The token at `address` that has the `expected` keys. In the module's thread only.

    `serial`: of the token that is known to have them, or empty. Raises `TokenAway` if there is no
    such token, `TokenKeyUnclear` if it has another key now, and `TokenError` if there are several.
    """

    def is_named(each: TokenAddress) -> bool:
        return each.label == address.label if address.label else each.serial == address.serial

    def named_among(found: list[Found]) -> list[Found]:
        return [each for each in found if is_named(each.address)]

    try:
        found = _search(owner, is_named, expected, lambda some: _own(named_among(some), serial))
    except Stale as stale:
        raise library.away(str(address)) from stale
    named = named_among(found)
    own = _own(named, serial)
    if len(own) > 1:
        raise TokenError(f"{_several(own)}: choose one by its serial number")
    if not own:
        raise _not_among(named, str(address), expected, serial)
    return own[0]


def _not_among(
    named: Sequence[Found], what: str, expected: Collection[ExpectedKey], serial: str
) -> TokenAway | TokenKeyUnclear:
    """The error for tokens that have the right name, but are not the token `what`."""
    if not named:
        return library.away(what)
    ids = " or ".join(sorted({key.id.hex() for key in expected}))
    if any(each.address.serial == serial for each in named):
        return TokenKeyUnclear(
            f"{what} holds another key under the id {ids} than the one that is needed: use the "
            "token that has that key. No PIN was sent"
        )
    other = named[0]
    if other.shows is _Shows.ANOTHER_KEY:
        why = f"holds another key under the id {ids}, so it gets no PIN"
    else:
        why = (
            "gets no PIN, since it shows none of the keys that are needed. If it has them and "
            "hides their public halves, name it by its serial number (token.serial, --token, "
            "or token= in Python)"
        )
    return library.away(
        what, f"The token of that name with the serial number {other.address.serial} {why}"
    )


def _several(found: Sequence[Found]) -> str:
    names = ", ".join(f"{each.address.label!r} (serial {each.address.serial})" for each in found)
    return f"there are several tokens, {names}"


# --- over all modules: for commands and `ciphermq.hsm` ------------------------------------------


def find_address(module: str | None, name: str | None) -> TokenAddress:
    """The token whose label or serial number is `name`, or else the only token.

    `module`: by default any that is installed. Raises `TokenAway` if there is no such token, and
    `UsageError` if there are several, or no module.
    """
    found = _only(_named(module, name, ()))
    by_label = found.label and name in {None, found.label}
    return found._replace(serial="") if by_label else found._replace(label="")


def find_for(
    module: str | None, name: str | None, recorded: TokenAddress, key: ExpectedKey | None
) -> TokenAddress:
    """The token for a secret that was encrypted for `key` on the token `recorded`, whose module is
    not known: the one that `name` names, or else any that has the key.

    Without `key`, only the name in `recorded` is looked for. Raises as `find_address` does.
    """
    if key is None:
        return find_address(module, name or recorded.serial or recorded.label or None)
    if name not in {None, recorded.label}:
        named = _named(module, name, [key])
        return _only([each for each in named if each.shows is _Shows.THE_KEY][:1] or named)

    def is_named(each: TokenAddress) -> bool:
        return name in {None, each.label}

    def is_recorded(each: Found) -> bool:
        if recorded.label:
            return each.address.label == recorded.label
        return each.address.serial == recorded.serial

    found, faults = _search_modules(module, is_named, [key])
    possible = [each for each in found if each.shows is _Shows.THE_KEY or is_recorded(each)]
    if own := _own(possible, recorded.serial):
        return own[0].address
    if namesakes := list(filter(is_recorded, found)):
        raise _not_among(namesakes, str(recorded), [key], recorded.serial)
    raise _missing(f"{recorded} is missing", found, faults)


def _named(module: str | None, name: str | None, expected: Collection[ExpectedKey]) -> list[Found]:
    """The tokens that `name` may mean; at least one."""

    def is_named(each: TokenAddress) -> bool:
        return name in {None, each.label, each.serial}

    found, faults = _search_modules(module, is_named, expected)
    if named := [each for each in found if is_named(each.address)]:
        return named
    wanted = f"the token {name!r} is missing" if name else "no token is connected"
    raise _missing(wanted, found, faults)


def _missing(sentence: str, found: Sequence[Found], faults: Sequence[str]) -> TokenAway:
    others = ", ".join(repr(each.address.label) for each in found)
    notes = [f"connected tokens: {others}"] if others else []
    return TokenAway("; ".join([f"{sentence}: connect it", *notes, *faults]))


def _only(found: Sequence[Found]) -> TokenAddress:
    if len(found) == 1:
        return found[0].address
    if len({(each.address.label, each.address.serial) for each in found}) > 1:
        raise UsageError(
            f"{_several(found)}: give a label or a serial number with --token, or token= in Python"
        )
    modules = ", ".join(each.address.module for each in found)
    raise UsageError(
        f"several PKCS#11 modules show {found[0].address}, {modules}: use --module, or module= in "
        "Python"
    )


def _search_modules(
    module: str | None,
    named: Callable[[TokenAddress], bool],
    expected: Collection[ExpectedKey],
) -> tuple[list[Found], list[str]]:
    """The tokens of `module`, or of all installed modules, and why some modules could not be read.
    A module's refusal is raised only if all modules refuse.

    Each module is initialised again, so that a long-running program sees what a new process would:
    modules cache their list of tokens, and SoftHSM even the PIN.
    """
    paths = [module] if module is not None else library.known()
    if not paths:
        raise UsageError(
            "no PKCS#11 module is installed where they usually are: install one (Debian: "
            "opensc-pkcs11 for smart cards, softhsm2), or name it with --module, or "
            "module= in Python"
        )
    found: list[Found] = []
    faults: list[Exception] = []
    for path in paths:
        try:
            found += thread_of(path).do(lambda owner: _search(owner, named, expected))
        except (Stale, TokenAway, TokenError) as error:
            faults.append(error)
    if sum(isinstance(each, TokenError) for each in faults) == len(paths):
        raise faults[0]
    notes = [str(each) for each in faults]
    if not found and any(map(_has_blank_token, paths)):
        notes.append(
            "a token is not initialised: to use that one, initialise it with its maker's tool "
            "(SoftHSM: softhsm2-util --init-token --free --label LABEL)"
        )
    return found, notes


def _has_blank_token(path: str) -> bool:
    with suppress(Stale, TokenAway, TokenError):
        return thread_of(path).do(lambda owner: bool(session.tokens(owner, initialised=False)))
    return False

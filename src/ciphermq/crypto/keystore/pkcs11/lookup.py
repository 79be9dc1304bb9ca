"""Finds the right token among those that are connected, without using a PIN.

A few wrong PINs lock a token, so a PIN must never be sent to another token. Labels and key ids
don't identify a token: devices of one make share a label, and every guide suggests the same ids. So
the caller lists the keys that it expects, each with its id and its public key's fingerprint. Each
token with the right label or serial number is judged by the public keys that it shows before a
login:

- If it shows an expected key, it is the right token, or a spare with a copy of the key.
- Otherwise, if it shows a different key under an expected id, it is the wrong token.
- If it shows no key under the expected ids, it may be hiding its public keys, as some tokens do.
  It is then accepted if it has the known serial number. If no serial number is known, the token is
  accepted only if it shows no public keys at all.

A label can change, with a new version of the module or by the maker's tool. So a token with another
label is also the right one, if it has the known serial number and shows an expected key.

If a certificate on the token has an expected key, that also proves that it is the right token. But
a certificate with another key proves nothing, because it may be left over from an earlier key.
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
"""The length of a public key's fingerprint, in bytes. A short fingerprint is enough, because it
only has to keep a PIN from going to the wrong token by accident. An attacker's token could show any
public key anyway.
"""


class ExpectedKey(NamedTuple):
    """A key that the right token should have: its id on the token, and its fingerprint."""

    id: bytes
    fingerprint: bytes


def fingerprint(public: PublicKey) -> bytes:
    """Return the first bytes of the SHA-256 of the key's SubjectPublicKeyInfo."""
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
    """The token's address, with both its label and its serial number."""
    shows: _Shows
    token: Any
    """python-pkcs11's token object. It may be used only in the thread that calls the PKCS#11
    module, and only during the job that found the token.
    """


def _search(
    owner: ModuleThread,
    named: Callable[[TokenAddress], bool],
    expected: Collection[ExpectedKey],
    enough: Callable[[list[Found]], object] | None = None,
) -> list[Found]:
    """List a PKCS#11 module's tokens, and check which of them show the `expected` keys.

    Only the tokens whose address passes the filter `named` are checked for the keys.

    Some modules notice a newly connected token only when they are reinitialised, so this function
    normally reinitialises the module. But that ends all of the module's sessions. A caller can
    avoid it by passing the predicate `enough`, which is called with the tokens that the module
    already knows. If the predicate is true, those tokens are returned without reinitialising.
    """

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


def _eligible_for_pin(named: Sequence[Found], serial: str) -> list[Found]:
    """Return the tokens in `named` that may be sent the PIN.

    The tokens that show an expected key qualify. If none does, the right token may be hiding its
    public keys. A token that shows no conflicting key then qualifies if it has the serial number
    `serial`. If no serial number is known, it qualifies only if it shows no public keys at all.
    """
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
    """Find the token at `address` that has the `expected` keys.

    Call this only in the thread that calls the PKCS#11 module.

    `serial` is the serial number of the token that is known to have the keys, or empty if none is
    known. Raises `TokenAway` if there is no such token, `TokenKeyUnclear` if the token now has
    another key under the expected id, and `TokenError` if several tokens match.
    """

    def is_named(each: TokenAddress) -> bool:
        return each.has_label(address.label) if address.label else each.serial == address.serial

    def has_serial(each: TokenAddress) -> bool:
        return bool(serial) and each.serial == serial

    def named_among(found: list[Found]) -> list[Found]:
        return [each for each in found if is_named(each.address)]

    def eligible(found: list[Found]) -> list[Found]:
        own = _eligible_for_pin(named_among(found), serial)
        # A card with several PINs appears as several tokens with one serial number. So the label
        # decides whenever one of these tokens has it.
        if any(has_serial(each.address) for each in own):
            return own
        proved = [each for each in found if each.shows is _Shows.THE_KEY]
        return [each for each in proved if has_serial(each.address)] or own

    try:
        found = _search(owner, lambda each: is_named(each) or has_serial(each), expected, eligible)
    except Stale as stale:
        raise library.unavailable(str(address), stale) from stale
    own = eligible(found)
    if len(own) > 1:
        raise TokenError(f"{_several(own)}: choose one by its serial number")
    if not own:
        raise _no_match_error(named_among(found), str(address), expected, serial)
    return own[0]


def _no_match_error(
    named: Sequence[Found], what: str, expected: Collection[ExpectedKey], serial: str
) -> TokenAway | TokenKeyUnclear:
    """Return the error for a search in which none of the tokens in `named` is the right one.

    `named` are the connected tokens that have the wanted label or serial number. `what` names the
    wanted token in the message.
    """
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


# --- searching all modules, for commands and `ciphermq.hsm` ---------------------------------------


def find_address(module: str | None, name: str | None) -> TokenAddress:
    """Return the address of the token whose label or serial number is `name`.

    Without a `name`, return the only connected token. Without a `module`, search all installed
    modules. Raises `TokenAway` if no token matches, and `UsageError` if several match or no module
    is installed.
    """
    found = _only(_named(module, name, ()))
    by_label = found.label and (name is None or found.has_label(name))
    return found._replace(serial="") if by_label else found._replace(label="")


def find_for(
    module: str | None, name: str | None, recorded: TokenAddress, key: ExpectedKey | None
) -> TokenAddress:
    """Find the token that can decrypt a secret which was encrypted with a token's key.

    `recorded` and `key` come from the secret's file, and describe the token and its key. If the
    user has chosen a token by `name`, return that token. Otherwise return any token that has the
    key. If the file describes no key, search by label or serial number alone. Raises the same
    errors as `find_address`.
    """
    if key is None:
        return find_address(module, name or recorded.serial or recorded.label or None)
    if name is not None and not recorded.has_label(name):
        named = _named(module, name, [key])
        return _only([each for each in named if each.shows is _Shows.THE_KEY][:1] or named)

    def is_named(each: TokenAddress) -> bool:
        return name is None or each.has_label(name) or each.serial == recorded.serial

    def is_recorded(each: Found) -> bool:
        if recorded.label:
            return each.address.has_label(recorded.label)
        return each.address.serial == recorded.serial

    found, faults = _search_modules(module, is_named, [key])
    possible = [each for each in found if each.shows is _Shows.THE_KEY or is_recorded(each)]
    if own := _eligible_for_pin(possible, recorded.serial):
        return own[0].address
    if namesakes := list(filter(is_recorded, found)):
        raise _no_match_error(namesakes, str(recorded), [key], recorded.serial)
    raise _missing(f"{recorded} is missing", found, faults)


def _named(module: str | None, name: str | None, expected: Collection[ExpectedKey]) -> list[Found]:
    """Return the tokens whose label or serial number is `name`, or all tokens if `name` is None.

    Raises `TokenAway` if there is none.
    """

    def is_named(each: TokenAddress) -> bool:
        return name is None or each.has_name(name)

    found, faults = _search_modules(module, is_named, expected)
    if named := [each for each in found if is_named(each.address)]:
        return named
    wanted = f"the token {name!r} is missing" if name else "no token is connected"
    raise _missing(wanted, found, faults)


def _missing(sentence: str, found: Sequence[Found], faults: Sequence[Exception]) -> TokenAway:
    for fault in faults:
        if isinstance(fault, library.TokenRefusal):
            return library.unavailable(sentence, fault)
    others = ", ".join(repr(each.address.label) for each in found)
    notes = [f"connected tokens: {others}"] if others else []
    return TokenAway("; ".join([f"{sentence}: connect it", *notes, *map(str, faults)]))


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
) -> tuple[list[Found], list[Exception]]:
    """Return the tokens of `module`, or of all installed modules if `module` is None.

    Also return the reasons why any modules could not be read, for use in an error message. A
    `TokenError` is raised only if every module fails with one.

    Modules cache their list of tokens, and SoftHSM even caches the PIN. So each module is
    reinitialised first. Otherwise a long-running program would see outdated information.
    """
    paths = [module] if module is not None else library.known()
    if not paths:
        raise UsageError(
            "no PKCS#11 module is installed where they usually are: install one (Debian: "
            "opensc and pcscd for smart cards, softhsm2), or name it with --module, or "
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
    if not found and any(map(_has_blank_token, paths)):
        blank = TokenAway(
            "a token is not initialised: to use that one, initialise it with its maker's tool "
            "(SoftHSM: softhsm2-util --init-token --free --label LABEL)"
        )
        faults.append(blank)
    return found, faults


def _has_blank_token(path: str) -> bool:
    with suppress(Stale, TokenAway, TokenError):
        return thread_of(path).do(lambda owner: bool(session.tokens(owner, initialised=False)))
    return False

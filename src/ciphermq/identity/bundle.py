"""Packs an identity, or only its certificate, into one file, to move it between machines.

The file is PEM-like base64 text, and contains a msgpack map ``{format, kind, name, files}``::

    CIPHERMQ IDENTITY              kind "identity": certificate, keys, CA, CRL, settings
    CIPHERMQ ENCRYPTED IDENTITY    the same, encrypted with a passphrase
    CIPHERMQ CERTIFICATE           kind "certificate": a CA's answer; holds no secret

The importer can't trust such a file. So it checks the file's size before reading it, checks each
part's name against a list before using it as a path, and checks each part's size against a limit.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from ciphermq._common import disk, file_names, limits, textfile, volumes
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import is_file, matching
from ciphermq.crypto.keystore import formats, passphrase
from ciphermq.crypto.keystore.armour import armour, label_of, strip_armour
from ciphermq.crypto.pki import pem
from ciphermq.errors import IdentityError, PassphraseError
from ciphermq.identity import files as layout
from ciphermq.identity import key_offers, sealing_keys
from ciphermq.identity.directory import POSTDATED_CRL, IdentityDirectory
from ciphermq.identity.group_files import GROUP_SUFFIX, STATE_SUFFIX, GroupFiles
from ciphermq.protocol import ids

MAX_IDENTITY_FILE: Final = 32 * limits.MIB
"""The maximum size of an exported identity, with its keys, CRL and trust file in base64.

The file is read before it can be verified, so it must fit in memory several times.
"""

MAX_IDENTITY_PARTS: Final = 1024
"""The most files in an exported identity. It has about a dozen, plus one for each sealing key."""


_FORMAT: Final = 1
_PLAIN: Final = "CIPHERMQ IDENTITY"
_ENCRYPTED: Final = "CIPHERMQ ENCRYPTED IDENTITY"
_CERTIFICATE: Final = "CIPHERMQ CERTIFICATE"
_BOX_LABEL: Final = b"CipherMQ/2 exported identity\0"

PUBLIC_PARTS: Final = {
    layout.SETTINGS: limits.MAX_KEY_FILE,
    layout.CERTIFICATE: limits.MAX_KEY_FILE,
    layout.CA_CERTIFICATES: limits.MAX_KEY_FILE,
    layout.CRL: 2 * limits.MAX_CRL,
    layout.TLS_CERTIFICATE: limits.MAX_KEY_FILE,
}
"""The identity's files that are not secret, each with its maximum size."""

_SECRET_PARTS: Final = {
    layout.KEY: limits.MAX_KEY_FILE,
    layout.WRAPPED: limits.MAX_KEY_FILE,
    layout.HSM_WRAPPED: limits.MAX_KEY_FILE,
    layout.TLS_KEY: limits.MAX_KEY_FILE,
    layout.TRUST: limits.MAX_TRUST_FILE,
    f"{layout.SEALING}/{sealing_keys.STATE}": limits.MAX_KEY_FILE,
    f"{layout.SEALING}/{sealing_keys.RECORD}": limits.MAX_KEY_FILE,
    f"{layout.SEALING}/seeds.json": limits.MAX_TRUST_FILE,
    f"{layout.SEALING}/{key_offers.OFFERS}": limits.MAX_KEY_FILE,
    f"{layout.V1}/{layout.V1_PRIVATE_KEY}": limits.MAX_KEY_FILE,
    f"{layout.V1}/{layout.V1_PUBLIC_KEY}": limits.MAX_KEY_FILE,
}
_SEALING_KEY: Final = re.compile(rf"{layout.SEALING}/[0-9a-f]{{32}}\{sealing_keys.KEY_SUFFIX}")
_GROUP: Final = re.compile(rf"{layout.GROUPS}/[A-Za-z0-9._-]{{1,64}}\{GROUP_SUFFIX}")
_GROUP_STATE: Final = re.compile(rf"{layout.GROUPS}/[A-Za-z0-9._-]{{1,64}}\{STATE_SUFFIX}")
_REQUIRED_PUBLIC_PARTS: Final = PUBLIC_PARTS.keys() - {layout.TLS_CERTIFICATE}
_NEEDED: Final = {
    "certificate": _REQUIRED_PUBLIC_PARTS,
    "identity": {*_REQUIRED_PUBLIC_PARTS, f"{layout.SEALING}/{sealing_keys.STATE}"},
}


class Bundle(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of an exported identity, or of a CA's answer to a certificate request.

    The names and sizes of the files have been checked, but their content has not.
    """

    kind: Literal["identity", "certificate"]
    name: str
    files: Annotated[dict[str, bytes], msgspec.Meta(max_length=MAX_IDENTITY_PARTS)]
    format: int = _FORMAT


def part_limit(name: str) -> int | None:
    """Return the maximum size of the file `name`, or None if an identity has no such file."""
    if _SEALING_KEY.fullmatch(name):
        return limits.MAX_KEY_FILE
    if _GROUP.fullmatch(name) or _GROUP_STATE.fullmatch(name):
        return limits.MAX_GROUP_FILE
    if name == POSTDATED_CRL:
        return PUBLIC_PARTS[layout.CRL]
    return PUBLIC_PARTS.get(name) or _SECRET_PARTS.get(name)


def collect(directory: Path) -> dict[str, bytes]:
    """Return the files of the identity in `directory` that belong in an export, by name.

    If the identity is a read-only mount, its files are merged with those in its writable state
    directory.
    """
    where = IdentityDirectory(directory)
    parts = where.between_swaps(lambda: _of_mount(where)) if where.mounted else _parts(directory)
    # In a mount, a group's state can hide the copy's own. So we include only a state that has an
    # unfinished removal.
    parts = {name: data for name, data in parts.items() if not _GROUP_STATE.fullmatch(name)}
    for name, data in _groups(where).unfinished_removals().items():
        parts[f"{layout.GROUPS}/{name}"] = data
    return parts


@holds_secrets
def write_flat(directory: Path, target: Path, *, sealing: bool = True) -> list[str]:
    """Copy the identity in `directory` to the new directory `target`, without subdirectories.

    A file from a subdirectory gets a name such as ``sealing.keys.json``. Returns the files' names.
    Unless `sealing` is set, the keys that decrypt messages are left out. Raises `FileExistsError`
    if `target` exists.
    """
    layout.read_certificate(directory)
    parts = {
        name.replace("/", "."): data
        for name, data in collect(directory).items()
        if sealing or not name.startswith(f"{layout.SEALING}/")
    }
    with volumes.filling(target, last=[layout.SETTINGS]) as new:
        disk.keep_out_of_git(new)
        for name, data in parts.items():
            mode = disk.PUBLIC if name in PUBLIC_PARTS else disk.PRIVATE
            disk.write_file(new / name, data, mode=mode)
    return sorted(parts)


def _of_mount(where: IdentityDirectory) -> dict[str, bytes]:
    files = {name: data for name, data in _parts(where.path).items() if "/" not in name}
    files[layout.TRUST] = msgspec.json.encode(where.trust().read())
    files[layout.CRL] = b"".join(pem.block("X509 CRL", der) for der in where.crls())
    if aside := where.set_aside_crls():
        files[POSTDATED_CRL] = b"".join(
            dict.fromkeys(pem.block("X509 CRL", crl.der) for crl in aside)
        )
    for name in files.keys() & layout.CERTIFICATES:
        files[name] = textfile.read_pem(where.certificate_file(name))
    for folder in (layout.SEALING, layout.V1):
        for name, path in where.mounted_files(folder).items():
            if part_limit(f"{folder}/{name}") is not None:
                files[f"{folder}/{name}"] = textfile.read_pem(path)
    sealing = f"{layout.SEALING}/"
    files |= {name: data for name, data in _parts(where.state).items() if name.startswith(sealing)}
    keys = sealing_keys.read_state(where.state / sealing, where.mounted_files(layout.SEALING))
    files[sealing + sealing_keys.STATE] = msgspec.json.encode(keys)
    records = _groups(where).texts()
    return files | {f"{layout.GROUPS}/{name}": text for name, text in records.items()}


def _groups(where: IdentityDirectory) -> GroupFiles:
    return GroupFiles(where.state / layout.GROUPS, "", lambda: where.mounted_files(layout.GROUPS))


def _parts(directory: Path) -> dict[str, bytes]:
    files = {}
    folders = (directory / name for name in ("", layout.GROUPS, layout.SEALING, layout.V1))
    for path in sorted(path for folder in folders for path in matching(folder)):
        name = path.relative_to(directory).as_posix()
        if part_limit(name) is not None and is_file(path):
            files[name] = textfile.read_pem(path)
    return files


def pack(
    kind: Literal["identity", "certificate"],
    name: str,
    files: Mapping[str, bytes],
    phrase: str | None = None,
    cost: passphrase.Cost = passphrase.STRONG,
) -> bytes:
    """Pack `files` into one text, encrypted with the passphrase `phrase` if there is one."""
    content = msgspec.msgpack.encode(checked(Bundle(kind, name, dict(files))))
    if kind == "certificate":
        return armour(_CERTIFICATE, content)
    if phrase is None:
        return armour(_PLAIN, content)
    box = passphrase.seal(passphrase.to_bytes(phrase), content, _BOX_LABEL, cost)
    return armour(_ENCRYPTED, box)


def needs_passphrase(text: bytes) -> bool:
    """Return whether `unpack` needs a passphrase for this text."""
    return label_of(text) == _ENCRYPTED


@holds_secrets
def unpack(text: bytes, phrase: str | None = None) -> Bundle:
    """Decode what `pack` encoded.

    Raises `PassphraseError`, or `IdentityError` when the file is of another kind, is damaged, or
    contains parts that an identity does not have.
    """
    if len(text) > MAX_IDENTITY_FILE:
        raise IdentityError(
            f"the file has {len(text)} bytes, an identity at most {MAX_IDENTITY_FILE}"
        )
    label = label_of(text)
    if label not in {_PLAIN, _ENCRYPTED, _CERTIFICATE}:
        raise IdentityError(
            "this is not an identity: a file that `ciphermq identity export` or `ciphermq ca sign` "
            "made was expected"
        )
    try:
        content = strip_armour(label, text)
        if label == _ENCRYPTED:
            if phrase is None:
                raise PassphraseError("the file is encrypted: give the passphrase it was made with")
            content = passphrase.open_with(phrase, content, _BOX_LABEL, "the exported identity")
        bundle = msgspec.msgpack.decode(content, type=Bundle)
    except UNDECODABLE as error:
        raise IdentityError(f"the file is damaged ({error}): copy it again") from error
    if (bundle.kind == "certificate") != (label == _CERTIFICATE):
        raise IdentityError(f"the file says it is a {label!r}, but holds a {bundle.kind}")
    return checked(bundle)


def read(path: Path) -> bytes:
    """Read an exported identity or a CA's answer, up to one byte more than the size limit.

    Raises `IdentityError` if the file can't be read, or if it is a certificate in a format other
    than PEM, as Active Directory issues them.
    """
    try:
        with path.open("rb") as file:
            text = file.read(MAX_IDENTITY_FILE + 1)
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error
    if label_of(text) is None and (why := formats.explain(path)):
        raise IdentityError(f"{path} can't be imported{why}")
    return text


def checked(bundle: Bundle) -> Bundle:
    """Return `bundle`, or raise `IdentityError` if a part is unknown, too large or missing."""
    if bundle.format != _FORMAT:
        raise IdentityError(f"the file has format {bundle.format}: upgrade this program")
    if not ids.is_client_id(bundle.name):
        raise IdentityError(f"{bundle.name!r} is not a client id")
    for name, data in bundle.files.items():
        most = part_limit(name)
        # A name becomes a path below the new directory, so only known names are allowed.
        if most is None or (bundle.kind == "certificate" and name not in PUBLIC_PARTS):
            raise IdentityError(f"the file holds {name!r}, which is no part of {_a(bundle)}")
        if len(data) > most:
            raise IdentityError(f"{name} in the file has {len(data)} bytes; {most} at most")
    _check_storable(list(bundle.files))
    missing = _NEEDED[bundle.kind] - bundle.files.keys()
    if bundle.kind == "identity" and layout.TLS_KEY not in bundle.files:
        missing |= {layout.KEY} - bundle.files.keys()
    if missing:
        raise IdentityError(f"the file lacks {', '.join(sorted(missing))}: have it made again")
    return bundle


def _check_storable(parts: list[str]) -> None:
    """Raise `IdentityError` if this system can't store the files of the identity's groups."""
    for part in parts:
        if why := file_names.objection(part.rpartition("/")[2]):
            raise IdentityError(f"the identity has the file {part!r}, but {why}")
    if not file_names.are_apart(parts):
        raise IdentityError("the identity's groups differ only in case, which Windows ignores")


def _a(bundle: Bundle) -> str:
    return "an identity" if bundle.kind == "identity" else "a certificate"

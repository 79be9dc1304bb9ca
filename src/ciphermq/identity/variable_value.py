"""Encodes an identity as one line of text, the value of ``CIPHERMQ_IDENTITY_SECRET``.

::

    ciphermq-identity-1.LENGTH.DATA

``DATA`` is the content of an unencrypted export, compressed with zlib, in base64url without
padding. ``LENGTH`` is the number of its characters, so that a value which a platform has cut short
can be told from a damaged one. No character needs quoting in a shell or an environment file.
"""

from __future__ import annotations

import base64
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.hints import shell_words
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.pki import crl_file, names
from ciphermq.errors import IdentityError, UsageError
from ciphermq.identity import bundle, files, sealing_keys
from ciphermq.identity.bundle import Bundle
from ciphermq.identity.directory import IdentityDirectory
from ciphermq.identity.variable import SECRET_VARIABLE

_LABEL: Final = "ciphermq-identity-"
_START: Final = f"{_LABEL}1."
_VALUE: Final = re.compile(rf"{re.escape(_START)}([0-9]{{1,9}})\.(.*)")
_LATER_FORMAT: Final = re.compile(rf"{_LABEL}(?!1\.)[0-9]+\.")

_PASTED: Final = re.compile(r"""\\[nr]|[\s\\"'`\u2018\u2019\u201c\u201d\u200b\ufeff\udcfe\udcff]""")
"""The characters that editors, shells and web forms add to a pasted value: white space, quotes, and
line breaks, which may be escaped. ``$(cat FILE)`` also leaves the byte order mark of a UTF-16 file,
as two undecodable bytes. None of these characters is part of a value.
"""

_REMEDY: Final = "set it to the whole line that `ciphermq identity export NAME --variable` prints"


@holds_secrets
def encode(path: Path) -> str:
    """Return the variable's value for the identity in `path`.

    Raises `UsageError` if the identity would not keep working without a disk, and
    `CertificateError` if it is revoked.
    """
    settings = files.IdentitySettings.read(path)
    files.read_certificate(path)  # an identity that still awaits its certificate raises here
    parts = bundle.collect(path)
    _check_needs_no_disk(path, settings, parts)
    # The key record would nearly double the value's size, and each client signs a new one anyway.
    parts.pop(f"{files.SEALING}/{sealing_keys.RECORD}", None)
    content = msgspec.msgpack.encode(bundle.checked(Bundle("identity", settings.name, parts)))
    data = base64.urlsafe_b64encode(zlib.compress(content, 9)).decode().rstrip("=")
    return f"{_START}{len(data)}.{data}"


def _check_needs_no_disk(
    path: Path, settings: files.IdentitySettings, parts: dict[str, bytes]
) -> None:
    directory, name = IdentityDirectory(path), shell_words(settings.name)
    if (revoked := directory.revocation()) is not None:
        raise type(revoked)(f"{revoked}: {files.ANOTHER_KEY.format(name)}")
    if settings.rotation is not None:
        raise UsageError(
            f"the keys of {settings.name!r} rotate, but a variable would keep their seed forever. "
            f"To give up forward secrecy, run `ciphermq keys schedule --off --identity {name}`"
        )
    if any(part.startswith(f"{files.GROUPS}/") for part in parts):
        raise UsageError(
            f"{settings.name!r} owns a group, whose record changes and so needs a disk: let "
            "another identity own the group"
        )
    authorities = [names.load(der) for der in files.read_ca_certificates(path)]
    if not any(crl.grace_days for crl in crl_file.signed_by(directory.crls(), authorities)):
        raise UsageError(
            "a variable needs self-renewal with a grace period, or it stops working when its "
            f"certificate expires: run `ciphermq ca enrol {name} --server --grace 30`"
        )


@holds_secrets
def decode(pasted: str) -> Bundle:
    """Return the identity in a value. Raises `IdentityError`, which never quotes the value."""
    value = _PASTED.sub("", pasted).removeprefix("export").removeprefix(f"{SECRET_VARIABLE}=")
    if (found := _VALUE.fullmatch(value)) is None:
        raise IdentityError(f"{SECRET_VARIABLE} {_why_unrecognised(value)}")
    length, data = int(found[1]), found[2]
    if len(data) < length:
        whole = found.start(2) + length
        raise IdentityError(
            f"{SECRET_VARIABLE} is cut short: it has {len(value)} of its {whole} characters. Check "
            f"the platform's limit for a variable, and {_REMEDY}"
        )
    if len(data) > length or (exported := _decompress(data)) is None:
        raise IdentityError(f"{SECRET_VARIABLE} is damaged: {_REMEDY}")
    return bundle.checked(exported)


def _why_unrecognised(value: str) -> str:
    if value and _START.startswith(value.rstrip("0123456789")):
        return f"is cut short: {_REMEDY}"
    if _LATER_FORMAT.match(value):
        return "has the format of a later release: upgrade this program"
    return (
        f"doesn't begin with {_START!r}, so it is cut short at its beginning, or holds something "
        f"else: {_REMEDY}"
    )


def _decompress(data: str) -> Bundle | None:
    # A library's error could quote its input. So we don't let that error become the cause of ours.
    with suppress(zlib.error, ValueError, *UNDECODABLE):
        stream = zlib.decompressobj()
        compressed = base64.b64decode(data + "=" * (-len(data) % 4), "-_", validate=True)
        content = stream.decompress(compressed, bundle.MAX_IDENTITY_FILE)
        if stream.eof:  # zlib has then verified its checksum
            exported = msgspec.msgpack.decode(content, type=Bundle)
            return exported if exported.kind == "identity" else None
    return None

"""Updates the certificates and the CRL in the directories that read-only mounts are made from.

A process that starts from such a mount then finds valid files, even if its writable state directory
is empty.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography import x509

from ciphermq._common.clock import now_ms
from ciphermq._common.presence import is_file
from ciphermq.crypto.pki import certificate_file, crl_merge, dates, renewing
from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.crypto.pki.renewal_request import is_later
from ciphermq.identity import files

_CERTIFICATES: Final = (files.TLS_CERTIFICATE, files.CERTIFICATE, "server.crt")


def directories(top: Path) -> list[Path]:
    """Return those of `top` and its subdirectories that have a client or server certificate."""
    places = [top, *sorted(each for each in top.iterdir() if not each.name.startswith("."))]
    return list(filter(_may_have_certificate, places))


def _may_have_certificate(directory: Path) -> bool:
    try:
        return any(is_file(directory / name) for name in _CERTIFICATES)
    except OSError:
        # The directory can't be read. List it anyway, so that `update` reports the error for it
        # while the other directories are still updated.
        return directory.name != "lost+found"


def update(directory: Path, authority: CaDirectory, *, doubts_clock: bool = False) -> list[Path]:
    """Replace the certificates and the CRL in `directory` with newer ones; return those files.

    `doubts_clock` says that the CA's clock may be wrong, and with it the CRL's dates. Then the CRL
    is written only if it has a new revocation. Keys, and the certificates of other CAs, are left
    alone. Raises `IdentityError` or `OSError`.
    """
    written = []
    with authority.newest_crl() as crl:
        found = list(_certificates(directory, authority))
        for path, present, newest in found:
            if newest.serial_number in crl.serials:
                continue
            if is_later(newest, present):
                # This keeps the previous certificate as a fallback, in case our clock is ahead.
                certificate_file.replace(path, newest)
                written.append(path)
            elif dates.has_begun(newest, now_ms()) and not dates.has_begun(present, now_ms()):
                # The directory's certificate is dated later than `newest`, and is not valid yet.
                # Either it was issued while the clocks were ahead, or our clock is behind now. So
                # keep it, and add `newest` only as a fallback: the process that mounts the
                # directory chooses between them by its own clock. Replacing it would be unsafe,
                # because our clock may be behind, and a hostile broker that confirms this wrong
                # time could then bring the older certificate back.
                written += certificate_file.set_former(path, newest)
        stored = files.read_crls(directory) if found else ()
        before = files.crls_of(directory, authority.certificate)
        # The directory holds only one CRL of this CA, so writing the new `crl` replaces the old
        # one. That must not undo a revocation. So write `crl` only if merging it with the old CRL
        # yields just `crl`, with no further revoked certificates.
        (merged,) = crl_merge.merge([crl], before, now_ms())
        is_whole = (merged.der, merged.serials) == (crl.der, crl.serials)
        is_new = found and crl.der not in stored and is_whole
        if is_new and not (doubts_clock and any(crl.serials <= each.serials for each in before)):
            files.write_crls(directory, crl)
            written.append(directory / files.CRL)
    return written


def _certificates(
    directory: Path, authority: CaDirectory
) -> Iterator[tuple[Path, x509.Certificate, x509.Certificate]]:
    for name in _CERTIFICATES:
        if is_file(directory / name):
            present = files.read_certificate(directory, name)
            if history := renewing.history_of(authority, present):
                yield directory / name, present, renewing.newest_of(authority, history, now_ms())

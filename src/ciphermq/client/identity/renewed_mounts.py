"""Writes the CA's newest certificates and CRL into the directories that read-only mounts are made
of, so that a process with an empty state directory starts with valid files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography import x509

from ciphermq._common.clock import now_ms
from ciphermq.client.identity import files
from ciphermq.crypto.pki import certificate_file, crl_merge, dates, renewing
from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.crypto.pki.renewal_request import is_later

_CERTIFICATES: Final = (files.TLS_CERTIFICATE, files.CERTIFICATE, "server.crt")


def directories(top: Path) -> list[Path]:
    """`top` and its subdirectories, as far as they have a client's or a server's certificate."""
    places = [top, *sorted(each for each in top.iterdir() if not each.name.startswith("."))]
    return list(filter(_may_have_certificate, places))


def _may_have_certificate(directory: Path) -> bool:
    try:
        return any((directory / name).is_file() for name in _CERTIFICATES)
    except OSError:  # `update` reports it, and the other directories are still served
        return directory.name != "lost+found"


def update(directory: Path, authority: CaDirectory, *, doubts_clock: bool = False) -> list[Path]:
    """Replace the certificates and the CRL in `directory` with newer ones; return those files.

    With `doubts_clock`, the CRL is written only for a new revocation: its dates may be wrong.
    Keys and the certificates of other CAs are left alone. Raises `IdentityError` or `OSError`.
    """
    written = []
    with authority.newest_crl() as crl:
        found = list(_certificates(directory, authority))
        for path, present, newest in found:
            if newest.serial_number in crl.serials:
                continue
            if is_later(newest, present):
                certificate_file.replace(path, newest)  # keeps the former: our clock may be ahead
                written.append(path)
            elif dates.has_begun(newest, now_ms()) and not dates.has_begun(present, now_ms()):
                # Either the clocks were ahead, or this one is behind. The holder's clock decides,
                # or a broker could have an older certificate brought back by agreeing with ours.
                written += certificate_file.set_former(path, newest)
        stored = files.read_crls(directory) if found else ()
        before = files.crls_of(directory, authority.certificate)
        # A mount gets one CRL, so the CA's must be all that a client would use.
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
        if (directory / name).is_file():
            present = files.read_certificate(directory, name)
            if history := renewing.history_of(authority, present):
                yield directory / name, present, renewing.newest_of(authority, history, now_ms())

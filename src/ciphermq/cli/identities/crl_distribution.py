"""Copies the CA's newest CRL to the broker's directory and the identities on this machine."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from ciphermq._common.presence import is_dir
from ciphermq.errors import CipherMQError, IdentityError

if TYPE_CHECKING:
    from pathlib import Path

    from ciphermq.crypto.pki.authority import CaDirectory
    from ciphermq.crypto.pki.crl import RevocationList
    from ciphermq.deployment import Deployment


def distribute_crl(deployment: Deployment, authority: CaDirectory) -> tuple[list[str], list[str]]:
    """Copy the newest CRL to the broker's directory and to the identities on this machine.

    Return the places that got the CRL, and the places that did not, each with the reason.
    """
    from ciphermq.identity import enrol

    places, missed = [], []
    try:
        identities = deployment.identity_directories()
    # Carry on if the identities can't be listed, because the broker must still get the CRL.
    except OSError as error:
        identities = [deployment.admin]
        missed.append(f"{deployment.identities} ({error.strerror})")
    # `newest_crl` holds a lock. Without it, two simultaneous commands could write their CRLs in the
    # wrong order, and leave the broker with the older one.
    with authority.newest_crl() as crl:
        broker = [deployment.server] if is_dir(deployment.server) else []
        for path in [*broker, *identities]:
            try:
                if path == deployment.server:
                    _install_for_broker(path, crl)
                else:
                    enrol.install_crl(path, crl)
            except (CipherMQError, OSError) as error:
                missed.append(f"{path} ({error})")
            else:
                places.append(str(path))
    return places, missed


def _install_for_broker(directory: Path, crl: RevocationList) -> None:
    """Replace this CA's CRL in the broker's file, and keep the CRLs of other trusted CAs."""
    from ciphermq.crypto.pki import crl_file, names
    from ciphermq.identity import files

    others = []
    with suppress(CipherMQError, *names.UNREADABLE):  # a damaged file is replaced
        trusted = [names.load(der) for der in files.read_ca_certificates(directory)]
        present = crl_file.signed_by(files.read_crls(directory), trusted)
        others = [each for each in present if each.issuer != crl.issuer]
    crl_file.write(directory / files.CRL, [*others, crl])


def check_distributed(missed: list[str], then: str = "repeat the command") -> None:
    """Raise `IdentityError` if the new CRL could not be copied to the places in `missed`.

    `then` tells the user what to do after fixing the cause.
    """
    if missed:
        raise IdentityError(
            "the CRL is issued and valid, but could not be copied to "
            f"{', '.join(missed)}: correct that and {then}"
        )


@contextmanager
def distributing_crl(deployment: Deployment, authority: CaDirectory) -> Iterator[None]:
    """Wrap a block that issues certificates, and distribute the CRL if the block has renewed it.

    When the CA issues a certificate that would outlive the current CRL, it may sign a new CRL too.
    The renewal is reported on standard error.
    """
    from ciphermq.crypto.pki import dates

    before = authority.revocation_list().number
    yield
    new = authority.revocation_list()
    if new.number == before:
        return
    _, missed = distribute_crl(deployment, authority)
    print(
        f"The CRL was renewed too, until {dates.to_text(new.next_update_ms)}; a broker "
        f"on another machine needs {deployment.ca / 'crl.pem'}.",
        file=sys.stderr,
    )
    check_distributed(missed, "run `ciphermq ca crl`")

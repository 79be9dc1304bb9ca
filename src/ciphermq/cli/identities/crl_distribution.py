"""Copies the CA's newest CRL to the broker's directory and the identities on this machine."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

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
    from ciphermq.client.identity import enrol

    places, missed = [], []
    try:
        identities = deployment.identity_directories()
    # Carry on, because the broker needs the CRL most of all.
    except OSError as error:
        identities = [deployment.admin]
        missed.append(f"{deployment.identities} ({error.strerror})")
    # The lock keeps two simultaneous commands from leaving the older CRL with the broker.
    with authority.newest_crl() as crl:
        broker = [deployment.server] if deployment.server.is_dir() else []
        for path in [*broker, *identities]:
            try:
                if path == deployment.server:
                    _give_to_broker(path, crl)
                else:
                    enrol.install_crl(path, crl)
            except (CipherMQError, OSError) as error:
                missed.append(f"{path} ({error})")
            else:
                places.append(str(path))
    return places, missed


def _give_to_broker(directory: Path, crl: RevocationList) -> None:
    """Write the broker's CRL file, and keep in it the CRLs of the other CAs that it trusts."""
    from ciphermq.client.identity import files
    from ciphermq.crypto.pki import crl_file, names

    others = []
    with suppress(CipherMQError, *names.UNREADABLE):  # a damaged file is replaced
        trusted = [names.load(der) for der in files.read_ca_certificates(directory)]
        present = crl_file.signed_by(files.read_crls(directory), trusted)
        others = [each for each in present if each.issuer != crl.issuer]
    crl_file.write(directory / files.CRL, [*others, crl])


def check_distributed(missed: list[str], then: str = "repeat the command") -> None:
    """Raise `IdentityError` if the new CRL missed any place. `then` is the error's advice."""
    if missed:
        raise IdentityError(
            "the CRL is issued and valid, but could not be copied to "
            f"{', '.join(missed)}: correct that and {then}"
        )


@contextmanager
def distributing_crl(deployment: Deployment, authority: CaDirectory) -> Iterator[None]:
    """Wrap a block that issues certificates, and distribute the CRL if the block has renewed it.

    Issuing renews the CRL if the CRL would expire before the new certificates. The renewal is
    reported on standard error.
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

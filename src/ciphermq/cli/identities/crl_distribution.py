"""Copies the CA's newest CRL to the broker's directory and the identities on this machine."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from ciphermq.errors import CipherMQError, IdentityError

if TYPE_CHECKING:
    from ciphermq.crypto.pki.authority import CaDirectory
    from ciphermq.deployment import Deployment


def distribute_crl(deployment: Deployment, authority: CaDirectory) -> tuple[list[str], list[str]]:
    """Copy the newest CRL to the broker's directory and to the identities on this machine. Returns
    where it was copied, and where that failed, with the reason."""
    from ciphermq._common import disk
    from ciphermq.client.identity import enrol
    from ciphermq.crypto.pki.authority import REVOCATION_LIST

    # The lock keeps two simultaneous commands from leaving the older CRL with the broker.
    with authority.newest_crl() as crl:
        text = (authority.path / REVOCATION_LIST).read_bytes()
        places, missed = [], []
        broker = [deployment.server] if deployment.server.is_dir() else []
        for path in [*broker, *deployment.identity_directories()]:
            try:
                if path == deployment.server:
                    name = path / REVOCATION_LIST
                    disk.write_file(name, text, mode=disk.PUBLIC, replace=True)
                else:
                    enrol.install_crl(path, crl)
            except (CipherMQError, OSError) as error:
                missed.append(f"{path} ({error})")
            else:
                places.append(str(path))
    return places, missed


def check_distributed(missed: list[str], then: str = "repeat the command") -> None:
    """Raise `IdentityError` if the new CRL could not be copied everywhere; it says what to do
    `then`."""
    if missed:
        raise IdentityError(
            "the CRL is issued and valid, but could not be copied to "
            f"{', '.join(missed)}: correct that and {then}"
        )


@contextmanager
def distributing_crl(deployment: Deployment, authority: CaDirectory) -> Iterator[None]:
    """Wrap the issuing of certificates. This renews the CRL if it would expire before
    them; the new CRL is then copied, which is reported on standard error."""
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

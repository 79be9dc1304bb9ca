"""Checks the certificates of a sealing proxy's clients against the CRLs of the proxy's identity.

TLS has already verified that a CA in the listener's `ca_file` has issued the certificate. TLS
doesn't check for revocation, because its contexts would have to follow each new CRL, and would
refuse the certificates of every CA whose CRL the proxy lacks.

A proxy that starts while the source of key records is unavailable knows only the revocations that
its identity has stored. It admits a certificate that only a newer CRL revokes, and logs a warning
for each name. The first successful fetch ends that certificate's sessions. A certificate of a CA
that is not in the identity's ``ca.crt`` is admitted by its name alone, also with a warning.
"""

from __future__ import annotations

import asyncio

from cryptography import x509

from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import names
from ciphermq.errors import CertificateError
from ciphermq.identity.identity import Identity

_log = get_logger("proxy.sealing")


class ClientRevocationCheck:
    """One worker's check of its clients' certificates against the CRLs."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self.fetch_attempted = asyncio.Event()
        """Set once the worker has looked for CRLs among the keys, with or without success."""
        self._warned: set[str] = set()
        self._warned_of_unfetched: set[str] = set()

    def revocation(self, certificate: x509.Certificate) -> str | None:
        """Return a sentence that says which CRL revokes `certificate`, or None if none does.

        Raises `CipherMQError` if the identity's CRLs can't be loaded.
        """
        verifier = self._identity.verifier
        try:
            verifier.check_not_revoked(certificate)
        except CertificateError as error:
            return str(error)
        return None

    def warn_if_irrevocable(self, certificate: x509.Certificate, name: str) -> None:
        """Warn if the proxy has no CRL of the certificate's CA, once for each `name`."""
        crls = self._identity.verifier.revocation_lists
        if name in self._warned or any(names.issued_by(certificate, crl.issuer) for crl in crls):
            return
        self._warned.add(name)
        _log.warning(
            "a client is admitted by its name alone: the proxy has no CRL of its certificate's CA",
            name=name,
            remedy="use a certificate of the identity's CA; SEAL CLIENT DELETE locks this one out",
        )

    def warn_of_unfetched_crls(self, name: str) -> None:
        """Warn that a client is admitted although a newer CRL may exist, once for each `name`."""
        if name in self._warned_of_unfetched:
            return
        self._warned_of_unfetched.add(name)
        _log.warning(
            "a client is admitted by the stored CRL alone: no CRL could be fetched from the keys",
            name=name,
            remedy="make the keys available; the sessions of revoked certificates then end",
        )

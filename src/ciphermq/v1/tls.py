"""The TLS context of a 1.x client."""

from __future__ import annotations

import ssl
from pathlib import Path

from ciphermq.transport.tls import client_context


def v1_client_context(
    *, certificate: Path, key: Path, authority: Path, check_name: bool, only_1_2: bool = False
) -> ssl.SSLContext:
    """Return a client context for TLS 1.2 or 1.3. Raises the same errors as `client_context`.

    The context always verifies the server's certificate against the CA, and checks the server's
    name only with `check_name`. It uses no CRL, because 1.x has none.
    """
    context = client_context(
        certificate=certificate,
        key=key,
        authority=authority,
        revocations=None,
        protocols=(),
        tls_1_2=True,
    )
    context.check_hostname = check_name
    if only_1_2:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context

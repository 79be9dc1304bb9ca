"""TLS contexts for connecting to other servers, such as PostgreSQL and RabbitMQ's management API.

This module can also switch off a context's date checks, which is needed to renew an expired
certificate.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

from ciphermq._common import textfile

NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


def ignore_dates(context: ssl.SSLContext) -> None:
    """Let `context` accept expired certificates and CRLs. The caller must check the dates."""
    context.verify_flags |= NO_CHECK_TIME


def client_context(authority: Path | None = None) -> ssl.SSLContext:
    """Return a TLS context that verifies a server's name and certificate.

    The context trusts the CAs in the file `authority`, or by default the system's CAs.

    By default, Python refuses a CA that lacks a key usage or a key identifier. Many company CAs
    lack those, so we switch that check off. An intermediate CA is trusted without its root.

    Raises `OSError` or its subclass `ssl.SSLError` if `authority` can't be read.
    """
    if authority is not None:
        textfile.check_pem_size(authority)
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

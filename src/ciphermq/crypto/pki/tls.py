"""TLS contexts for servers that have another CA, such as PostgreSQL and RabbitMQ's management API.

This module can also switch off a context's date checks, which renewals need.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


def ignore_dates(context: ssl.SSLContext) -> None:
    """Let `context` accept expired certificates and CRLs. The caller must check the dates."""
    context.verify_flags |= NO_CHECK_TIME


def client_context(authority: Path | None = None) -> ssl.SSLContext:
    """Return a TLS context that verifies a server's name and certificate.

    The context trusts the CAs in the file `authority`, or by default the system's CAs.

    The flags are set explicitly, so that every Python version accepts the same certificates. From
    3.13 on, Python's defaults differ in two ways. They refuse a CA that lacks a key usage or a key
    identifier, as many company CAs do, so that is switched off. They trust an intermediate CA
    without its root, so that is switched on.

    Raises `OSError` or its subclass `ssl.SSLError` if `authority` can't be read.
    """
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context

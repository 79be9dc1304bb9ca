"""TLS contexts for servers of other CAs (PostgreSQL, RabbitMQ's management), and for renewals."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


def ignore_dates(context: ssl.SSLContext) -> None:
    """Let `context` accept expired certificates and CRLs. Its user must check the dates itself."""
    context.verify_flags |= NO_CHECK_TIME


def client_context(authority: Path | None = None) -> ssl.SSLContext:
    """A TLS context that verifies a server's name and certificate, with `authority` or the system's
    CAs.

    It accepts the same certificates on every Python. From 3.13 on, the standard library's defaults
    refuse CAs that lack a key usage or a key identifier, as many companies' do, and accept an
    intermediate CA without the one above it. Raises `OSError`, of which `ssl.SSLError` is a kind,
    when `authority` can't be read.
    """
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context

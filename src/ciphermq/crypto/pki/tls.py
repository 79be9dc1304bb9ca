"""TLS to servers with certificates of other CAs: PostgreSQL and RabbitMQ's management."""

from __future__ import annotations

import ssl
from pathlib import Path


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

"""A transport for Kombu, and so for Celery: ``broker_url = "cmq://…"``.

Kombu finds transports by a table of URL schemes, and has no entry points for them. But it has some
for message formats, and loads them with its own formats. This package is one of those: loading it
adds the scheme. A program that uses nothing of Kombu but `Connection` loads no formats, and imports
this package itself.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common.installed import needing

with needing("a transport for Kombu"):
    from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("cmq", "ciphermq.kombu.transport:Transport")

ENTRY_POINT: Final = (None, None, "application/x-ciphermq")
"""Kombu expects a format's encoder, decoder and content type here. There is no such format."""

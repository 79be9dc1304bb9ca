"""A transport for Kombu, and so for Celery: ``broker_url = "cmq://…"``.

Kombu finds transports in a table of URL schemes, and has no entry points for adding one. But it
does load entry points for message formats. So this package registers itself as a format. When Kombu
imports the package to load that format, the package adds the scheme ``cmq`` to the table. A program
that uses only Kombu's `Connection` loads no formats, and must import this package itself.

Begin at `transport.py`. `tasks.py` runs tasks in transactions, and `follow_ups.py` has what follows
a task.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common.installed import needing

with needing("a transport for Kombu"):
    from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("cmq", "ciphermq.kombu.transport:Transport")

ENTRY_POINT: Final = (None, None, "application/x-ciphermq")
"""The dummy message format that makes Kombu import this package. Kombu expects an encoder, a
decoder and a content type.
"""

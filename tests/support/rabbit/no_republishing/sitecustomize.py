"""Applies `support.rabbit.rabbitmq.disable_republishing` in a server's process."""

import os
import sys
from contextlib import suppress

if "server" in sys.orig_argv and (silence := os.environ.get("PUBLISHER_SILENCE")):
    with suppress(ImportError):  # an older release
        from ciphermq.cluster.engine import publisher

        publisher._FAILOVER_TIMEOUT = float(silence)

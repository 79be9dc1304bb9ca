"""Applies `support.rabbit.rabbitmq.disable_republishing` in a server's process."""

import os
import sys
from contextlib import suppress
from importlib import import_module

if "server" in sys.orig_argv and (silence := os.environ.get("PUBLISHER_SILENCE")):
    # The second name is that of the releases, some of which have no cluster at all.
    for name in ("publishing.publisher", "publisher"):
        with suppress(ImportError):
            import_module(f"ciphermq.cluster.engine.{name}")._FAILOVER_TIMEOUT = float(silence)

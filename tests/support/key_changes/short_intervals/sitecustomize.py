"""Shortens the intervals in a process of a Celery application or a sealing proxy.

The variable has what `support.key_changes.holder.Holder.shorten` has changed in the test's process.
"""

import json
import os
import sys
from importlib import import_module

for path, seconds in json.loads(os.environ["SHORT_INTERVALS"]).items():
    module, _, name = path.rpartition(".")
    if module.startswith("ciphermq.proxy") and "ciphermq.proxy.main" in sys.orig_argv:
        continue  # the supervisor has no use for its workers' code
    setattr(import_module(module), name, seconds)

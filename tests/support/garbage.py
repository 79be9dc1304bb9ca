"""A full garbage collection that really runs."""

from __future__ import annotations

import gc
import time


def collect_garbage() -> None:
    """Collect all that is unreachable now.

    `gc.collect` does nothing while another thread is in a collection, even a young one. A busy
    machine can interrupt a client's or a broker's thread there, in a callback or a finaliser.
    """
    # The first collection to end may have begun before this call.
    wanted = _full_collections() + 2
    while _full_collections() < wanted:
        time.sleep(0.001)
        gc.collect()


def _full_collections() -> int:
    return int(gc.get_stats()[-1]["collections"])

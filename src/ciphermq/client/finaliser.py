"""Runs a clean-up once a program has dropped an object, and no `__del__` can use it any more.

In a reference cycle, the garbage collector calls `weakref.finalize` before the `__del__` methods of
the cycle's objects, and one of these may still send a last message. So the clean-up waits for the
end of the collection.
"""

from __future__ import annotations

import gc
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress

_due: deque[Finaliser] = deque()


class Finaliser:
    """Calls `clean_up` when `owner` has been collected; not at the interpreter's exit.

    `clean_up` must not refer to `owner`. It can run in any thread at any point, so it must not
    block.
    """

    def __init__(self, owner: object, clean_up: Callable[[], object]) -> None:
        self._pending = [clean_up]
        self._finalize = weakref.finalize(owner, self._dropped)
        self._finalize.atexit = False

    def cancel(self) -> bool:
        """Cancel the clean-up. Return False if it has already begun or been cancelled."""
        self._finalize.detach()
        return self._take() is not None

    def _take(self) -> Callable[[], object] | None:
        with suppress(IndexError):
            return self._pending.pop()  # atomic: only one thread gets it
        return None

    def _dropped(self) -> None:
        _due.append(self)
        if _after_collection not in gc.callbacks:
            gc.callbacks.append(_after_collection)
        # If a collection is running, this call does nothing, and the clean-up follows that
        # collection. Otherwise it starts a short collection, whose end triggers the clean-up.
        gc.collect(0)

    def run(self) -> None:
        """Clean up now, unless that was begun or cancelled."""
        if (clean_up := self._take()) is not None:
            clean_up()


def _after_collection(phase: str, _: object) -> None:
    while phase == "stop" and _due:
        _due.popleft().run()

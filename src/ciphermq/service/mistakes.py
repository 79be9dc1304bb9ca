"""Explains two mistakes of a first service, of which Python says little or nothing."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def needing_senders(handler: F) -> F:
    """Make `Service.handler` say how it is used, where Python would count its arguments."""

    @wraps(handler)
    def checked(self: object, *args: object, **options: object) -> object:
        if args or "senders" not in options:
            raise TypeError(
                "a handler must name the clients whose messages it accepts: write "
                '`@service.handler(senders=["shop"])`'
            )
        return handler(self, **options)

    return cast("F", checked)


class NeverRunHint:
    """Says how to run a service if `python billing.py` has only defined it, and ends."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._has_run = False

    def expect_run(self, handler: object) -> None:
        """Note that the service has a handler."""
        # A program with arguments may have other jobs than to run its service.
        is_script = len(sys.argv) == 1 and sys.argv[0].endswith(".py")
        if is_script and getattr(handler, "__module__", None) == "__main__":
            atexit.unregister(self._print)
            atexit.register(self._print)

    def note_run(self) -> None:
        """Note that the service has been started."""
        self._has_run = True

    def _print(self) -> None:
        if not self._has_run and not hasattr(sys, "last_value"):  # which an exception has set
            sys.stderr.write(
                f"ciphermq: this program has not run its service {self._name!r}: start it with "
                f"`ciphermq run {Path(sys.argv[0]).name}`, or call `asyncio.run(service.run())`\n"
            )

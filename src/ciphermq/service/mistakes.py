"""Explains two beginners' mistakes for which Python gives a poor error or none: a handler without
`senders`, and a service that is never run.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, cast

from ciphermq._common.hints import shell_words


def needing_senders[F: Callable[..., Any]](handler: F) -> F:
    """Decorate `Service.handler` so that a use without `senders` raises an error that shows the
    correct form.
    """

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
    """Prints at exit how to run a service, if a script has defined the service but never run it."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._has_run = False

    def expect_run(self, handler: object) -> None:
        """Arrange to print at exit how to run a service, in case the service is never run. This
        applies only if `handler` is defined in the main script.
        """
        # A script that was started with arguments may be doing something other than running its
        # service, so it gets no hint.
        is_script = len(sys.argv) == 1 and sys.argv[0].endswith(".py")
        if is_script and getattr(handler, "__module__", None) == "__main__":
            atexit.unregister(self._print)
            atexit.register(self._print)

    def note_run(self) -> None:
        """Note that the service has been started."""
        self._has_run = True

    def _print(self) -> None:
        # Print no hint after an uncaught exception, for which Python sets `sys.last_value`.
        if not self._has_run and not hasattr(sys, "last_value"):
            sys.stderr.write(
                f"ciphermq: this program has not run its service {self._name!r}: start it with "
                f"`ciphermq run {shell_words(Path(sys.argv[0]).name)}`, or call "
                "`asyncio.run(service.run())`\n"
            )

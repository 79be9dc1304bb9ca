"""Calls a handler's `backoff` function, and turns its result into a pause that a broker accepts."""

from __future__ import annotations

from collections.abc import Callable

from ciphermq._common import arguments, limits
from ciphermq._common.quantities import Seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.protocol import retry_policy

_log = get_logger("client")


class HandlerBackoff:
    """Wraps the function that an application has given as a handler's `backoff`, which chooses the
    pause before each retry.
    """

    def __init__(self, function: Callable[[int], Seconds], handler: str) -> None:
        self._function = function
        self._handler = handler

    def pause_after(self, failures: int) -> float:
        """Return the seconds to wait after this many failures. The result is between 0 and a
        day.
        """
        try:
            return _checked_pause(self._function(failures))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the retry must go on
            _log.warning(
                "a handler's `backoff` failed, so the default pause applies",
                handler=self._handler,
                failures=failures,
                exc_info=error,
            )
            return retry_policy.backoff(failures)


def _checked_pause(result: object) -> float:
    """Return `result` as seconds, capped at a day. Raises `UsageError` if it is no duration."""
    if isinstance(result, bool):
        raise arguments.wrong("backoff(failures)", "a number of seconds or a timedelta", result)
    # A function that doubles its pause can return an integer that is too large for a float.
    if isinstance(result, int):
        result = min(result, limits.MAX_REQUEUE_DELAY)
    seconds = arguments.seconds("backoff(failures)", result)
    if seconds < 0:
        raise arguments.wrong("backoff(failures)", "0 seconds or more", seconds)
    return min(seconds, limits.MAX_REQUEUE_DELAY)

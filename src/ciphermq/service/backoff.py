"""Calls a handler's `backoff` function, and turns its result into a pause that a broker accepts."""

from __future__ import annotations

from collections.abc import Callable

from ciphermq._common import arguments, limits
from ciphermq._common.quantities import Seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.messages import Message
from ciphermq.protocol import retry_policy

_log = get_logger("client")


class HandlerBackoff:
    """Wraps the function that an application has given as a handler's `backoff`, which chooses the
    pause before each retry.

    Threads share this object without a lock, since a race only repeats a warning.
    """

    def __init__(self, function: Callable[[int], Seconds], handler: str) -> None:
        self._function = function
        self._handler = handler
        self._has_warned_of_broker = False

    def applies_to(self, message: Message) -> bool:
        """Return whether the broker that has delivered `message` can delay it.

        A broker of release 2.0.0a1 ignores the delay, and counts each release as an attempt. So it
        would turn the message into a dead letter during a long pause.
        """
        can_delay = message.origin.max_tries is not None
        if not (can_delay or self._has_warned_of_broker):
            self._has_warned_of_broker = True
            _log.warning(
                "the broker is too old for `backoff`, so the default pauses apply: upgrade it",
                handler=self._handler,
            )
        return can_delay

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

"""Sends the process SIGHUP right after each change of that signal's handler.

So a default action that would last only microseconds ends the process every time.
"""

import _signal

_set_handler = _signal.signal


def _set_and_signal(number, handler):
    former = _set_handler(number, handler)
    if number == _signal.SIGHUP:
        _signal.raise_signal(number)
    return former


_signal.signal = _set_and_signal

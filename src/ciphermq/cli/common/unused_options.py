"""Refuses, or warns of, a security option that a command can't apply.

An option is refused if a key would end up less protected than the user has asked. Any other option
without an effect gets a warning. A variable is never refused, because a shell or a container sets
it for all commands.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from ciphermq.cli.common.output import printable
from ciphermq.errors import UsageError

_keys_opened = False
"""Whether the running command has opened an identity's private keys."""


def warn(option: str, reason: str) -> None:
    """Say on standard error that `option` has no effect, and why."""
    print(printable(f"warning: {option} has no effect: {reason}"), file=sys.stderr)


def warn_of(options: Mapping[str, object], reason: str) -> None:
    """Warn of each of the `options` whose value is not None."""
    for option, value in options.items():
        if value is not None:
            warn(option, reason)


def refusal(option: str, reason: str, remedy: str) -> UsageError:
    """Return the error for an option that asks for a protection which the command can't give."""
    return UsageError(f"{option} can't be applied, so nothing was changed: {reason}. {remedy}")


def note_opened_keys() -> None:
    """Record that the running command opens an identity's private keys."""
    global _keys_opened
    _keys_opened = True


@contextmanager
def warning_unless_keys_are_opened(options: Mapping[str, object]) -> Iterator[None]:
    """Warn of `options` if the block succeeds without a call of `note_opened_keys`."""
    global _keys_opened
    _keys_opened = False
    yield
    if not _keys_opened:
        warn_of(options, "the command has not opened any private key")

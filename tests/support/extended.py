"""Keeps `make test` from depending on the programs that only `make test-all` installs.

`make test` leaves out the tests with the mark `extended`. A developer's machine usually has
RabbitMQ and Chromium anyway, so a missing mark would show only on a fresh machine. The helpers that
start these programs therefore fail in such a run, whether the program is installed or not.
"""

from __future__ import annotations

import pytest

_is_everyday_run = False


def note_selection(config: pytest.Config) -> None:
    """Remember whether this run has the selection of `make test`."""
    global _is_everyday_run
    _is_everyday_run = config.option.markexpr == "not extended"


def require_extended_run(program: str) -> None:
    """Fail the current test if it runs in `make test`, which doesn't install `program`."""
    if _is_everyday_run:
        pytest.fail(f"this test needs {program}, so give it the mark `extended`")

"""What `make test` needs beyond pytest's selection by the mark `extended`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

_FILE_MARK = re.compile(r"^pytestmark = (\[[^\]]*)?pytest\.mark\.extended\b", re.MULTILINE)

_is_everyday_run = False


def note_selection(config: pytest.Config) -> None:
    """Remember whether this run has the selection of `make test`."""
    global _is_everyday_run
    _is_everyday_run = config.option.markexpr == "not extended"


def is_left_out(path: Path) -> bool:
    """Return whether this is a test file that `make test` need not import.

    Each worker imports every file before pytest applies the marks, and half of the files have the
    mark as a whole. A file that the pattern misses is imported and deselected as usual.
    """
    is_test_file = path.name.startswith("test_") and path.suffix == ".py"
    return _is_everyday_run and is_test_file and bool(_FILE_MARK.search(path.read_text()))


def require_extended_run(program: str) -> None:
    """Fail the current test if it runs in `make test`, which doesn't install `program`.

    A developer's machine usually has RabbitMQ and Chromium anyway. Without this check, a missing
    mark would show only on a fresh machine.
    """
    if _is_everyday_run:
        pytest.fail(f"this test needs {program}, so give it the mark `extended`")

"""Watches the application's source files."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

from watchfiles import awatch

from ciphermq.errors import UsageError

_DEBOUNCE_MS: Final = 300
"""The longest wait for further changes. Databases in the directory may never stop changing."""


def watched_directories(targets: Iterable[str], others: Iterable[Path]) -> list[Path]:
    """The current directory, `others`, and the directories of targets that are given as paths."""
    named = [Path(target.partition(":")[0]).parent for target in targets]
    found = {path.resolve() for path in (Path(), *named, *others) if path.is_dir()}
    return sorted(path for path in found if found.isdisjoint(path.parents))


async def changed_sources(directories: Sequence[Path]) -> AsyncIterator[set[str]]:
    """Yield the Python files that were saved or deleted together."""
    try:
        async for changes in awatch(
            *directories,
            watch_filter=lambda _, path: path.endswith(".py"),
            debounce=_DEBOUNCE_MS,
            ignore_permission_denied=True,
        ):
            yield {path for _, path in changes}
    except OSError as error:
        raise UsageError(
            f"the source files can't be watched ({error}): set WATCHFILES_FORCE_POLLING=1"
        ) from error


def delete_bytecode(sources: Iterable[str]) -> None:
    """Python misses a change that keeps a file's size and the second of its modification."""
    for source in sources:
        with suppress(OSError):
            Path(cache_from_source(source)).unlink()

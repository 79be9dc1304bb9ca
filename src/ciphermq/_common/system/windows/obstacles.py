"""Copes with the two reasons for which Windows refuses a name that POSIX would accept.

A virus scanner, the search index or an editor can hold a file for a moment, and so keep it and its
directory from being renamed or deleted. And unless an administrator has enabled long paths, no path
can have 260 characters.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from ciphermq._common.system.windows import api

assert sys.platform == "win32"  # noqa: S101


_PAUSES: Final = (0.001, 0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0)
"""The seconds between attempts to use a file that another program holds."""

HELD: Final = (api.ERROR_SHARING_VIOLATION, api.ERROR_DELETE_PENDING)
"""The errors for opening a file that another program holds."""

NAME_HELD: Final = (*HELD, api.ERROR_ACCESS_DENIED)
"""The errors for changing the name of such a file. Access is also denied to an open file's
directory, and to a file that is deleted but still open.
"""

_LONGEST_DIRECTORY: Final = 247
"""The longest path that is safe. A file's path can have 259 characters, and a directory's path must
leave room for a name of 12.
"""


def when_released[T](attempt: Callable[[], T], errors: Collection[int] = NAME_HELD) -> T:
    """Return the result of `attempt`. Repeat it for two seconds while it fails with `errors`."""
    for pause in _PAUSES:
        try:
            return attempt()
        except OSError as error:
            if error.winerror not in errors:
                raise
        time.sleep(pause)
    return attempt()


@contextmanager
def creating(path: str | os.PathLike[str]) -> Iterator[None]:
    """Name the cause if the block can't create `path` because that is too long.

    Windows would report a missing directory. The prefix that lifts the limit is no remedy: all
    other code, such as SQLite's and the application's, would then take the new file for missing.
    """
    try:
        yield
    except OSError as error:
        whole = Path(path).absolute()
        if (
            error.winerror in (api.ERROR_PATH_NOT_FOUND, api.ERROR_FILENAME_EXCED_RANGE)
            and len(str(whole)) > _LONGEST_DIRECTORY
            and os.path.isdir(whole.parent)  # noqa: PTH112 - this never raises
        ):
            reason = (
                f"a path of {len(str(whole))} characters is too long for Windows: choose a "
                "directory with a shorter path, or enable long paths (LongPathsEnabled)"
            )
            raise OSError(errno.ENAMETOOLONG, reason, os.fspath(path)) from error
        raise

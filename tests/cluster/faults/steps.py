"""The lines that `recording` writes into a server's log, and that `inquiry` reads."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

_LINE: Final = re.compile(r"batch (\w+) at ([\d.]+): (.*)")


class Step(NamedTuple):
    """Something that has happened to a batch at a server."""

    at: float
    """Seconds since 1970."""
    batch: str
    what: str
    """A node stands in it as ``<host:port>``."""

    def line(self) -> str:
        """Return it as it is in the log."""
        return f"batch {self.batch} at {self.at:.3f}: {self.what}"


def read_steps(log: Path, batches: Collection[str]) -> Iterator[Step]:
    """Return what a server's log has of these batches."""
    with log.open(errors="replace") as lines:
        for line in lines:
            if (found := _LINE.match(line)) and found[1] in batches:
                yield Step(float(found[2]), found[1], found[3])

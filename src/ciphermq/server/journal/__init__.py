"""The journal, a durable log of records in segment files. It is independent of the broker.

Begin at `writer.py`, which decides what survives a crash. `disk.py` has the file operations.
"""

from ciphermq.server.journal.disk import Buffer, Files, OsFiles
from ciphermq.server.journal.format import Location
from ciphermq.server.journal.journal import Journal, JournalStats, Snapshot
from ciphermq.server.journal.recovery import Cut, RecoveryReport, Replay

__all__ = [
    "Buffer",
    "Cut",
    "Files",
    "Journal",
    "JournalStats",
    "Location",
    "OsFiles",
    "RecoveryReport",
    "Replay",
    "Snapshot",
]

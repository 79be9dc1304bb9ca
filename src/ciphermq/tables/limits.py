"""The limits that several modules of this extension share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

TABLE_REACH: Final = 65_536
"""The most slots that an insert searches for an empty one.

A table of 100 million slots that is 95 % full can have 12,000 used slots in a row.
"""

"""The limits that several modules of this extension share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

TABLE_REACH: Final = 65_536
"""How many slots from its place on an empty one is looked for. Where 100 million slots are 95 %
full, there are runs of 12,000 full ones."""

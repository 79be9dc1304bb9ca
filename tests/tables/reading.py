"""Reads a table while another process writes to it: ``python reading.py FILE``.

It ends once it has read each value many times, and seen 20 states of the value that keeps changing.
"""

from __future__ import annotations

import sys
from pathlib import Path

from ciphermq.tables import read_table

with read_table(Path(sys.argv[1])) as table:
    seen = set()
    turn = 0
    while turn < 3000 or len(seen) < 20:
        turn += 1
        number = turn % 100
        assert table.get(number.to_bytes(16, "big")) == number.to_bytes(4, "big"), number
        changing = table.get((1000).to_bytes(16, "big"))
        assert changing is not None
        assert changing == changing[:1] * 4, changing
        seen.add(changing)

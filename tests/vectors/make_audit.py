"""Writes ``audit.json``: entries of a trail, line by line, each with its hash.

python tests/vectors/make_audit.py
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from ciphermq.audit.entries import hash_of, make_line

PATH = Path(__file__).with_name("audit.json")
BEGIN_MS = 1_797_840_000_000
EVENTS: tuple[tuple[str, dict[str, Any]], ...] = (
    ("trail begun", {"trail": "00112233445566778899aabbccddeeff"}),
    ("started", {"administrators": ["admin"], "one_x": False}),
    ("connected", {"by": "zoë", "peer": "[::1]:50200"}),
    ("connection refused", {"address": "192.0.2.7", "count": 250, "reason": "a\nb\x7f\u202e"}),
    ("purged", {"by": "admin", "queue": "orders", "time": "a detail's name", "password": "x"}),
)


def main() -> None:
    """Write the file."""
    previous, rows = "", []
    for number, (event, details) in enumerate(EVENTS, 1):
        line = make_line(number, BEGIN_MS + number, previous, event, details)
        previous = hash_of(line)
        rows.append({"line": line.decode(), "sha256": previous})
    PATH.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()

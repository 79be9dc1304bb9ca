"""How an administrator with write access to an audit trail's files can tamper with them."""

from __future__ import annotations

import json
from pathlib import Path

from ciphermq.audit.entries import hash_of
from ciphermq.audit.files import files_in


def rewrite(directory: Path, number: int, **members: object) -> None:
    """Change fields of one entry, and repair the chain after it."""
    previous = ""
    for _, path in files_in(directory):
        lines = []
        for line in path.read_bytes().splitlines():
            entry = json.loads(line) | {"previous": previous}
            if entry["number"] == number:
                entry |= members
            lines.append(json.dumps(entry, separators=(",", ":")).encode())
            previous = hash_of(lines[-1])
        path.write_bytes(b"\n".join([*lines, b""]))

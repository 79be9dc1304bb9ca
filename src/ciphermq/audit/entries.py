"""The format of an audit trail.

A trail is a directory of files named ``audit-NUMBER.jsonl``, where NUMBER is the number of the
file's first entry in twelve digits. An entry is one line, a JSON object in ASCII that ends with a
line feed::

    {"number":2,"time":"2026-12-21T08:00:00.125Z","previous":"9f…","event":"purged","by":"admin"}

``number``    from 1, rising by 1 through all files
``time``      when the event happened, in UTC; it may be a little earlier than in the entry before
``previous``  SHA-256 of the line before, without its line feed, in hexadecimal; empty for number 1
``event``     what happened; the members after it are details
``by``        the client that acted; ``address`` is a peer's address
``count``     in an entry that sums up events: how many there were, since the time ``since``

An entry's hash therefore covers all entries before it. The hash of the last entry is called the
*head*, and stands for the whole trail. ``tail -n 1 FILE | tr -d '\\n' | sha256sum`` computes it.

Each file begins with an entry that contains the trail's id, ``trail``: 32 hexadecimal digits,
generated at random when the trail is begun. When old files are removed, an entry ``files removed``
records the number (``last``) and the hash (``hash``) of the last removed entry.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq._common.telemetry.logger import clean

AUDIT_LINE: Final = 16 * limits.KIB  # limit
"""Maximum size of an audit entry. A typical entry has 200 bytes. An entry over the limit is written
without its details."""


FIRST_EVENT: Final = "trail begun"
NEXT_FILE_EVENT: Final = "file begun"
REMOVED_EVENT: Final = "files removed"

FILE_NAME: Final = re.compile(r"audit-(\d{12})\.jsonl")

_RESERVED: Final = frozenset({"number", "time", "previous", "event"})


class TrailHead(msgspec.Struct, frozen=True):
    """An entry's number and hash. The hash covers that entry and all earlier entries."""

    trail: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
    number: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    hash: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class Event(NamedTuple):
    """An event that is still to be written as an entry."""

    time_ms: int
    event: str
    details: Mapping[str, Any]


class Entry(msgspec.Struct, frozen=True):
    """A decoded entry.

    Every entry has the first four fields. Only an entry that begins a file has `trail`, and only
    one that records removed files has `last` and `hash`.
    """

    number: int
    time: str
    previous: str
    event: str
    trail: str = ""
    last: int = 0
    hash: str = ""


def file_name(first: int) -> str:
    """Return the name of the file that begins with entry number `first`."""
    return f"audit-{first:012}.jsonl"


def hash_of(line: bytes) -> str:
    """Return the hash of an entry, given its `line` without the line feed."""
    return hashlib.sha256(line).hexdigest()


def make_line(
    number: int, time_ms: int, previous: str, event: str, details: Mapping[str, Any]
) -> bytes:
    """Encode an entry, without a line feed.

    As in a log, secrets among the `details` are hidden, and long texts are truncated.
    """
    fixed = {"number": number, "time": format_time(time_ms), "previous": previous, "event": event}
    cleaned = {
        f"{key}_" if key in _RESERVED else key: clean(key, value) for key, value in details.items()
    }
    line = _encode({**fixed, **cleaned})
    if len(line) > AUDIT_LINE:
        line = _encode({**fixed, "by": cleaned.get("by", ""), "left_out_bytes": len(line)})
    return line


def _encode(members: Mapping[str, Any]) -> bytes:
    # ASCII only, so that text from an unauthenticated peer can't end a line or control a terminal.
    text = json.dumps(members, separators=(",", ":"), default=str)
    return text.replace("\x7f", "\\u007f").encode("ascii")


def format_time(time_ms: int) -> str:
    """Format a time for an entry."""
    moment = datetime.fromtimestamp(time_ms / 1000, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")

"""The attributes that this package adds to a `logging.LogRecord`."""

from __future__ import annotations

from typing import Final

RECORD_FIELDS: Final = "ciphermq_fields"
"""The attribute that holds a record's event text and its fields."""
NOTES: Final = "ciphermq_notes"
"""The attribute with a list of `MessageEvent` objects, which are written as one line each."""

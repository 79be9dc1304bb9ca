"""The implementation of ``ciphermq keys export``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ciphermq.amqp.records import export_records

if TYPE_CHECKING:
    from ciphermq.cli.identities.keys import RecordExport

EXPORT: Final[RecordExport] = export_records

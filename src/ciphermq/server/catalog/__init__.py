"""The catalog: key records and the metadata of batches, in SQLite or PostgreSQL."""

from __future__ import annotations

from ciphermq.server.catalog.at_rest import AtRestKey
from ciphermq.server.catalog.interface import Catalog, KeyEntry, Publication
from ciphermq.server.catalog.postgres import PostgresCatalog
from ciphermq.server.catalog.sqlite import SqliteCatalog

__all__ = ["AtRestKey", "Catalog", "KeyEntry", "PostgresCatalog", "Publication", "SqliteCatalog"]

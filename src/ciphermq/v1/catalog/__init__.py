"""The catalog's data for 1.x: its clients' public keys, and a row for each message."""

from __future__ import annotations

from ciphermq.v1.catalog.interface import V1Catalog, V1Publication, v1_catalog

__all__ = ["V1Catalog", "V1Publication", "v1_catalog"]

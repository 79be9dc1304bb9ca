"""CRC-32 with zlib's polynomial, by the fastest implementation that is installed.

Each payload is checked when it is written and when it is read, which takes a tenth of the broker's
time with zlib. ISA-L implements the same function with the processor's own instructions (the extra
`fast`). The checksums are equal, so a journal can be read with and without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zlib import crc32
else:
    try:
        from isal.isal_zlib import crc32
    except ImportError:
        from zlib import crc32

__all__ = ["crc32"]

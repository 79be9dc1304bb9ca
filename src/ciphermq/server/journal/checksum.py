"""CRC-32 with zlib's polynomial, by the fastest implementation that is installed.

Each payload's checksum is computed when the payload is written and when it is read. With zlib, that
takes a tenth of the broker's time. The library ISA-L, which the extra `fast` installs, computes the
same function with special processor instructions. The checksums are equal, so a journal can be read
with or without ISA-L.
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

"""The header of a pause notice. Each input is tried as its text, and as the bytes in its base64."""

from __future__ import annotations

import base64
from collections.abc import Iterator

from ciphermq.protocol import pause_notice
from ciphermq.protocol.pause_notice import MAX_PAUSES, PauseNotice
from fuzz.outcome import no_refusal
from support.security.sealing import NOW_MS

COVERS = ("ciphermq.protocol.pause_notice",)
MAX_LENGTH = 16384


def run(data: bytes) -> None:
    for value in (data.decode(errors="replace"), base64.b64encode(data).decode()):
        with no_refusal():
            notice = pause_notice.decode(value)
            if notice is not None:
                assert 0 < len(notice.until_ms) <= MAX_PAUSES
                assert pause_notice.decode(pause_notice.encode(notice)) == notice


def seeds() -> Iterator[bytes]:
    for count in (1, 3, MAX_PAUSES):
        until_ms = {number.to_bytes(16, "big"): NOW_MS + number for number in range(count)}
        value = pause_notice.encode(PauseNotice(until_ms, NOW_MS, is_busy=count > 1))
        yield value.encode()
        yield base64.b64decode(value)

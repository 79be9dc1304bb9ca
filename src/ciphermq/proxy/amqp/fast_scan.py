"""Fast paths that skip many frames at once, for `frames.Scanner`.

Each fast path finds the same frame boundaries as walking frame by frame, and makes the same checks:
the type and size of every frame, its channel where that matters, and its end byte. A fast path
stops at the first frame that it can't handle, and the scanner then walks that frame. No fast path
skips a method on channel 0, because the scanner must inspect those.

::

    fast path      stream that it needs                        measured cost per message
    FramePattern   a repeating sequence of frame sizes         55 ns
    FrameShape     fixed-size method and header, any bodies    200 ns; at first 400 ns
    skip           any                                         600 ns
    (walking)      any                                         1 µs
"""

from __future__ import annotations

import re
from functools import lru_cache
from struct import Struct
from typing import Final, Self

METHOD: Final = 1
HEADER: Final = 2
BODY: Final = 3
HEARTBEAT: Final = 8
END: Final = 0xCE
TYPES: Final = frozenset({METHOD, HEADER, BODY, HEARTBEAT})
HEAD: Final = Struct(">BHI")

Data = bytearray | bytes

_LONGEST: Final = 8
"""The most frames that a repeating pattern of frame sizes can have. For comparison, a message and
its acknowledgement make a pattern of four frames.
"""
_REPEATS: Final = 8
"""A pattern of frame sizes is used only if the data is long enough for this many repetitions."""
_MOST_REPEATS: Final = 8192
_FILL: Final = [bytes([value]) * _MOST_REPEATS for value in range(256)]
_MAX_CACHED: Final = 4096
"""Maximum entries in a cache of frame lengths. A full cache is cleared."""


def heads(data: Data, at: int, size: int, limit: int, most: int) -> list[bytes]:
    """Return the 7-byte headers of up to `most` frames from offset `at`.

    Stop at a frame that the fast paths may not skip: an invalid one, or a method on channel 0.
    """
    found: list[bytes] = []
    while len(found) < most and size - at >= 8:
        kind, channel, length = HEAD.unpack_from(data, at)
        if kind not in TYPES or length > limit or (kind == METHOD and not channel):
            break
        found.append(bytes(data[at : at + 7]))
        at += length + 8
    return found


class FramePattern:
    """A fast path for a stream that repeats one sequence of frames with fixed sizes.

    The frames' headers and end bytes are then at the same offsets in every repetition (period).
    Each such offset is checked with one strided slice, which runs in C over thousands of periods.
    """

    __slots__ = ("_fixed", "_heads", "_period")

    def __init__(self, found: list[bytes]) -> None:
        self._heads = found
        self._fixed: list[tuple[int, bytes]] = []
        at = 0
        for head in found:
            self._fixed += [(at + place, _FILL[value]) for place, value in enumerate(head)]
            at += int.from_bytes(head[3:7], "big") + 8
            self._fixed.append((at - 1, _FILL[END]))
        self._period = at

    @classmethod
    def learn(cls, found: list[bytes]) -> Self | None:
        """Return the shortest pattern that occurs twice at the start of `found`, or None."""
        for count in range(1, min(_LONGEST, len(found) // 2) + 1):
            if found[:count] == found[count : 2 * count]:
                return cls(found[:count])
        return None

    def leap(self, data: Data, at: int, size: int) -> tuple[int, int]:
        """Skip as many whole repetitions of the pattern as possible, starting at offset `at`.

        Return the new offset and the number of frames skipped.
        """
        head = bytes(data[at : at + 7])
        # The data can begin in the middle of the pattern. In that case, rotate the pattern to
        # match.
        if head != self._heads[0]:
            if head not in self._heads:
                return at, 0
            first = self._heads.index(head)
            return FramePattern(self._heads[first:] + self._heads[:first]).leap(data, at, size)
        frames, period = 0, self._period
        while (repeats := min((size - at) // period, _MOST_REPEATS)) >= _REPEATS:
            end = at + repeats * period
            if not all(fill.startswith(data[at + n : end : period]) for n, fill in self._fixed):
                break
            frames += repeats * len(self._heads)
            at = end
        return at, frames


class FrameShape:
    """A fast path for a stream of messages in which only the size of the body frame varies.

    Each message has three frames: method, content header and body. At first, messages are checked
    one by one. For each frame, its first seven bytes (type, channel and size) and the previous
    frame's end byte are compared as one 8-byte integer. If the same few body sizes keep recurring,
    a regular expression is compiled for those sizes, and skips many messages at a time in C.
    """

    __slots__ = (
        "_before", "_first", "_heads", "_limit", "_many", "_pays", "_second", "_sizes", "_stepped",
        "_unpack",
    )  # fmt: skip

    def __init__(self, method: bytes, header: bytes, limit: int) -> None:
        sizes = [int.from_bytes(head[3:7], "big") + 8 for head in (method, header)]
        self._unpack = Struct(f">Q{sizes[0] - 8}xQ{sizes[1] - 8}xQ").unpack_from
        self._before = sum(sizes)
        self._first = int.from_bytes(bytes([END]) + method, "big")
        self._second = int.from_bytes(bytes([END]) + header, "big")
        self._limit = limit
        self._heads = method, header
        self._sizes: set[int] = set()
        """The 7-byte headers of the body frames seen so far. Each includes its frame's size.

        Each is stored as an 8-byte integer: the previous frame's end byte, then the header.
        """
        self._stepped = 0
        """Messages skipped one by one since the regular expression was last compiled."""
        self._pays = _PAYS
        self._many: re.Pattern[bytes] | None = None

    @classmethod
    def learn(cls, found: list[bytes], limit: int) -> Self | None:
        """Return a `FrameShape` for the frame headers in `found`, or None if they don't fit one.

        They fit if they begin with two messages whose method frames have the same size and channel,
        and whose content header frames do too.
        """
        kinds = [head[0] for head in found[:6]]
        if kinds != [METHOD, HEADER, BODY] * 2 or found[:2] != found[3:5]:
            return None
        return cls(found[0], found[1], limit)

    def leap(self, data: Data, at: int, size: int) -> tuple[int, int]:
        """Skip whole messages from `at`; return the new offset and the number of frames."""
        frames = 0
        if self._many is not None:
            while (found := self._many.match(data, at, size)) is not None:
                at = found.end()
                frames += 3 * _AT_ONCE
        at, messages = self._step(data, at, size)
        self._stepped += messages
        if len(self._sizes) > _MOST_SIZES:
            self._sizes.clear()
            self._stepped = 0
        elif self._stepped > self._pays * len(self._sizes):
            self._many = _messages(*self._heads, frozenset(self._sizes))
            self._stepped = 0
            # Require twice as many messages before the next compilation. Otherwise the regular
            # expression would be recompiled all the time if new body sizes keep appearing.
            self._pays *= 2
        return at, frames + 3 * messages

    def _step(self, data: Data, at: int, size: int) -> tuple[int, int]:
        """Skip messages one by one; return the new offset and the number of messages."""
        # Each frame's header is compared together with the previous frame's end byte. At offset 0
        # that byte is not in `data`, so nothing can be skipped.
        if not at:
            return at, 0
        unpack, bodies, first, second = self._unpack, _BODIES, self._first, self._second
        ahead, met = self._before, self._sizes.add
        end = before = at - 1
        stop = size - self._before - 8
        messages = 0
        while end <= stop:
            one, two, three = unpack(data, end)
            if one != first or two != second:
                break
            before = end
            try:
                end += bodies[three] + ahead
            except KeyError:
                if not (length := _body(three, self._limit)):
                    break
                end += length + ahead
            met(three)
            messages += 1
        if messages and (end >= size or data[end] != END):
            # The last message is incomplete or malformed, so leave it to the scanner.
            end, messages = before, messages - 1
        return end + 1, messages


_AT_ONCE: Final = 32
"""The number of messages that one match of the regular expression skips."""
_MOST_SIZES: Final = 128
"""The most different body sizes that one regular expression matches.

The sizes are tried one after another, so with more of them the expression would be slower than
`_step`. Compiling also takes up to 8 ms, during which all sessions of the worker wait.
"""
_PAYS: Final = 300
"""How many messages of each body size it takes before a regular expression is compiled.

With fewer messages, compiling would cost more time than it saves.
"""


@lru_cache(64)
def _messages(method: bytes, header: bytes, bodies: frozenset[int]) -> re.Pattern[bytes]:
    """Compile a regular expression that matches `_AT_ONCE` messages in a row.

    Each message's method frame must begin with the seven bytes `method`, and its content header
    frame with the seven bytes `header`. `bodies` holds the allowed beginnings of its body frame, as
    integers.
    """
    end = re.escape(bytes([END]))
    one = b"".join(re.escape(head) + _payload(head) + end for head in (method, header))
    by_beginning: dict[bytes, list[bytes]] = {}
    for body in sorted(bodies):
        head = body.to_bytes(8, "big")[1:]
        by_beginning.setdefault(head[:-1], []).append(re.escape(head[-1:]) + _payload(head))
    either = b"|".join(
        re.escape(beginning) + b"(?:" + b"|".join(ends) + b")"
        for beginning, ends in by_beginning.items()
    )
    return re.compile(b"(?:%b(?:%b)%b){%d}" % (one, either, end, _AT_ONCE), re.DOTALL)


def _payload(head: bytes) -> bytes:
    """Return a regular expression that skips the payload of the frame with the header `head`.

    The quantifier is possessive, so that no backtracking state is stored.
    """
    return b".{%d}+" % int.from_bytes(head[3:7], "big")


_BODIES: Final[dict[int, int]] = {}
"""A cache of the lengths of body frames.

The key is an 8-byte integer: the previous frame's end byte, then the body frame's header. All
sessions share this cache and `_LENGTHS`, because all sessions have the same limit on a frame's
size, and the same sizes tend to recur.
"""


def _body(number: int, limit: int) -> int:
    """Return the length of the body frame that `number` describes, and cache it.

    `number` is eight bytes read as an integer: an end byte, then a frame header. Return 0 if that
    is not the header of a valid body frame.
    """
    size = number & 0xFFFF_FFFF
    if number >> 48 != END << 8 | BODY or size > limit:
        return 0
    if len(_BODIES) >= _MAX_CACHED:
        _BODIES.clear()
    _BODIES[number] = length = size + 8
    return length


_LENGTHS: Final[dict[bytes, int]] = {}
"""A cache of frame lengths. The key is the previous frame's end byte and the frame's header."""


def skip(data: Data, at: int, size: int, limit: int) -> tuple[int, int]:
    """Skip whole frames of any kind from `at`; return the new offset and the number of frames."""
    known, frames = _LENGTHS, 0
    chunk = b"".join((b"\xce", memoryview(data)[at:size]))
    end = before = 0
    while True:
        try:
            while True:
                length = known[chunk[end : end + 8]]
                before = end
                end += length
                frames += 1
        except KeyError:
            if not (length := _length(chunk[end : end + 8], limit)):
                break
    if frames and (end >= len(chunk) or chunk[end] != END):
        end, frames = before, frames - 1
    return at + end, frames


def _length(key: bytes, limit: int) -> int:
    """Cache a frame's length and return it; return 0 if the frame can't be skipped."""
    if len(key) < 8 or key[0] != END or key[1] not in TYPES:
        return 0
    length = int.from_bytes(key[4:8], "big") + 8
    if length - 8 > limit or (key[1] == METHOD and key[2:4] == b"\0\0"):
        return 0
    if len(_LENGTHS) >= _MAX_CACHED:
        _LENGTHS.clear()
    _LENGTHS[key] = length
    return length

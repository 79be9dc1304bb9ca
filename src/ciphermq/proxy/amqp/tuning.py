"""Tune and TuneOk: the limits that each side of a connection allows.

::

    tune = u16 channel-max | u32 frame-max | u16 heartbeat seconds      0 means no limit

A client agrees to its limits before it names its virtual host, and so before the proxy knows its
broker. If that broker allows less, the proxy sends the broker lower values (`fit`), and splits the
client's frames that are too large for the broker (`frames.Fragmenter`).
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final, NamedTuple

from ciphermq.errors import AmqpFault
from ciphermq.proxy.amqp.methods import SYNTAX_ERROR

_LIMITS: Final = Struct(">HIH")
_METHOD: Final = 4
"""Bytes of the class and method number, which precede the limits."""


class Tune(NamedTuple):
    """The limits that Tune offers, or that TuneOk agrees on."""

    channel_max: int
    frame_max: int
    heartbeat: int
    """The heartbeat interval in seconds."""


@lru_cache(1024)  # most peers send the same values
def read_tune(payload: bytes) -> Tune:
    """Return the limits in the payload of a Tune or TuneOk. Raises `AmqpFault` (502)."""
    if len(payload) != _METHOD + _LIMITS.size:
        raise AmqpFault(SYNTAX_ERROR, "SYNTAX_ERROR - TuneOk has 12 bytes, and so has Tune")
    return Tune(*_LIMITS.unpack_from(payload, _METHOD))


def with_tune(frame: bytes, tune: Tune) -> bytes:
    """Return a copy of a Tune or TuneOk frame with the limits of `tune`."""
    return frame[: -1 - _LIMITS.size] + _LIMITS.pack(*tune) + frame[-1:]


def least(one: int, other: int) -> int:
    """Return the lower of two limits, where 0 means unlimited."""
    return min(one, other) if one and other else one or other


@lru_cache(1024)
def fit(agreed: Tune, offered: Tune, allowed: Tune) -> Tune:
    """Lower the limits that a client `agreed` to, so that its broker allows them.

    `allowed` has the broker's limits. A value is lowered only if the client kept to what the proxy
    had `offered`. If the client asked for more than that, its value is passed on for the broker to
    refuse, as on a direct connection.
    """
    return Tune(
        _fitted(agreed.channel_max, offered.channel_max, allowed.channel_max),
        _fitted(agreed.frame_max, offered.frame_max, allowed.frame_max),
        agreed.heartbeat,
    )


def _fitted(agreed: int, offered: int, allowed: int) -> int:
    within = not offered or 0 < agreed <= offered
    return least(agreed, allowed) if within else agreed

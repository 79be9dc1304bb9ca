"""A hostile broker: the real server, whose frames to the clients are changed on their way out."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from ciphermq.errors import Unavailable
from ciphermq.protocol import bitmap, envelope
from ciphermq.protocol.cmq2.frames import (
    ConfirmFrame,
    ConfirmKind,
    DeliverFrame,
    Error,
    Frame,
    Ok,
    Return,
)
from simulation.world import World

_SHARE: Final = 0.15
"""Of the frames that it can tamper with."""
_UNUSED_TAGS: Final = 1 << 32


class Tampering:
    """Decides what the broker sends. It remembers all batches and records, across restarts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._choices = world.scheduler.random("hostile")
        self._records: list[bytes] = []

    def instead_of(self, frame: Frame) -> tuple[Frame, ...]:
        """The frames to send for one that an honest broker would send."""
        if isinstance(frame, Ok) and isinstance(frame.result, bytes):
            self._records.append(frame.result)
        if not self._world.busy or self._choices.random() > _SHARE:
            return (frame,)
        if isinstance(frame, DeliverFrame):
            return self._delivery(frame)
        if isinstance(frame, Ok) and isinstance(frame.result, bytes):
            self._world.happened("hostile: another or an older record or chunk")
            return (replace(frame, result=self._choices.choice(self._records)),)
        if isinstance(frame, Ok) and frame.request:
            self._world.happened("hostile: an error for a success")
            return (Error(request=frame.request, code=Unavailable.code, message="hostile"),)
        if isinstance(frame, Error) and frame.request:
            self._world.happened("hostile: a success for an error")
            return (Ok(request=frame.request),)
        if isinstance(frame, ConfirmFrame) and frame.kind is ConfirmKind.PUBLISH:
            self._world.happened("hostile: returns a stored batch")
            return (Return(seq=frame.number, code=Unavailable.code),)
        if isinstance(frame, Return):
            self._world.happened("hostile: confirms a refused batch")
            return (ConfirmFrame(ConfirmKind.PUBLISH, frame.seq),)
        return (frame,)

    def _delivery(self, frame: DeliverFrame) -> tuple[Frame, ...]:
        choices = self._choices
        kind = choices.choice(("drops", "doubles", "replays", "replays", "thins", "changes"))
        self._world.happened(f"hostile: {kind} a batch")
        if kind == "drops":
            return ()
        if kind == "doubles":
            return frame, replace(frame, tag=frame.tag + _UNUSED_TAGS)
        if kind == "replays":
            # Any batch that it has ever had: this repeats, reorders and reroutes.
            sealed = choices.choice(self._world.ledger.batches)
            return (replace(frame, sealed=sealed, bitmap=b""),)
        if kind == "thins":
            count = envelope.parse(frame.sealed).header.count
            bits = choices.randrange(1, 1 << count)
            return (replace(frame, bitmap=bitmap.encode(bits, count)),)
        # A bit of the ciphertext: elsewhere, the error would depend on random bytes.
        sealed = bytes(frame.sealed)
        body = bytes(envelope.parse(sealed).body)
        changed = bytearray(sealed)
        changed[sealed.index(body) + choices.randrange(len(body))] ^= 1
        return (replace(frame, sealed=bytes(changed)),)

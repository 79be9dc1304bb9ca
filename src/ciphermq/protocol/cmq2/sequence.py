"""Checks the numbers of publishes and acks, and of their answers.

Publishes and acks are numbered for each connection, from 1 without gaps, so a CONFIRM or RETURN
needs only a number to say what it answers. Both sides run the same check on each numbered frame:
the frame's sender finds its own mistakes, and its receiver finds the peer's. So an answer to a
publish or ack that was never sent is refused.
"""

from __future__ import annotations

from typing import Final

from ciphermq.protocol.cmq2.frames import (
    AckFrame,
    ConfirmFrame,
    ConfirmKind,
    PublishFrame,
    Return,
)

NUMBERED: Final = (PublishFrame, AckFrame, ConfirmFrame, Return)


class SequenceNumbers:
    """Tracks the last publish and ack numbers that were sent and confirmed on one connection."""

    def __init__(self) -> None:
        self._asked = {ConfirmKind.PUBLISH: 0, ConfirmKind.ACK: 0}
        self._confirmed = {ConfirmKind.PUBLISH: 0, ConfirmKind.ACK: 0}

    def check(self, frame: PublishFrame | AckFrame | ConfirmFrame | Return) -> str:
        """Record `frame`. Return what is wrong with its number, or "" if the number is right."""
        if isinstance(frame, PublishFrame):
            kind, number = ConfirmKind.PUBLISH, frame.seq
        elif isinstance(frame, AckFrame):
            kind, number = ConfirmKind.ACK, frame.number
        elif isinstance(frame, Return):
            return self._answer("RETURN", ConfirmKind.PUBLISH, frame.seq)
        else:
            wrong = self._answer("CONFIRM", frame.kind, frame.number)
            if not wrong:
                self._confirmed[frame.kind] = frame.number
            return wrong
        expected = self._asked[kind] + 1
        if number != expected:
            return f"{kind.name} number {number}, but {expected} is next"
        self._asked[kind] = number
        return ""

    def _answer(self, name: str, kind: ConfirmKind, number: int) -> str:
        first, last = self._confirmed[kind] + 1, self._asked[kind]
        if first <= number <= last:
            return ""
        waiting = f"{first} to {last} are waiting" if first <= last else "nothing is waiting"
        return f"{name} of {kind.name} number {number}, but {waiting}"

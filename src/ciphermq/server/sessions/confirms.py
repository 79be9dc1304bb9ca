"""Sends CONFIRM frames. One CONFIRM answers many numbered frames, in their order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection

from ciphermq._common import limits
from ciphermq.protocol.cmq2.frames import ConfirmFrame, ConfirmKind
from ciphermq.transport.frame_connection import FrameConnection


class ConfirmBatcher:
    """Confirms a connection's publishes, or its acks.

    A CONFIRM covers all frame numbers up to its own. So it must stop before the first frame whose
    outcome is still open. All frames that are settled within one iteration of the event loop share
    one CONFIRM.
    """

    def __init__(
        self,
        connection: FrameConnection,
        kind: ConfirmKind,
        on_idle: Callable[[], None],
        held: Collection[object] = (),
    ) -> None:
        """Create a batcher that calls `on_idle` whenever no frame is left unanswered.

        `held` contains the client's unacked deliveries. A client that still has some is busy, and
        isn't waiting for the CONFIRM. So the CONFIRM may then be delayed briefly, and go out with
        the next frame.
        """
        self._connection = connection
        self._kind = kind
        self._on_idle = on_idle
        self._held = held
        self._loop = asyncio.get_running_loop()
        self.waiting: deque[int] = deque()
        """The numbers of the received frames that no CONFIRM covers yet, settled or not.

        The caller appends each number when its frame arrives.
        """
        self._settled: dict[int, bool] = {}
        self._reached = 0
        self._sent = 0
        self._due = False

    def settle(self, number: int, *, confirmed: bool = True, urgent: bool = False) -> None:
        """Note that frame `number` is done. Pass ``confirmed=False`` if it was refused (RETURN).

        With `urgent`, the CONFIRM is written at once, unless other frames are still unanswered and
        could be covered by the same CONFIRM.
        """
        self._settled[number] = confirmed
        waiting, settled = self.waiting, self._settled
        while waiting and waiting[0] in settled:
            first = waiting.popleft()
            if settled.pop(first):
                self._reached = first
        if urgent and not waiting:
            self._send(urgent=True)
        elif not self._due:
            self._due = True
            self._loop.call_soon(self._send)

    def _send(self, *, urgent: bool = False) -> None:
        self._due = False
        if self._reached > self._sent:
            self._sent = self._reached
            linger = limits.ACK_LINGER if self._held else 0.0
            frame = ConfirmFrame(self._kind, self._reached)
            self._connection.send(frame, linger=linger, urgent=urgent)
        if not self.waiting:
            self._on_idle()

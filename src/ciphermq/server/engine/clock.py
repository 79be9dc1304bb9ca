"""The clocks of a broker, and how a jump of the system's clock affects each of them.

===============  ========================================  ====================================
time             is for                                    when the system's clock jumps
===============  ========================================  ====================================
`steady`         ack timeouts, back-offs, deduplication    stays
`time_of_day`    delays, and the times that are stored     follows
`trusted`        expiry                                    follows backwards at once, forwards
                                                           when a client's HELLO agrees
`retention`      deleting unfinished payloads              is the earlier of steady and trusted
===============  ========================================  ====================================

The steady clock is monotonic. Expiry can't be undone, and a clock that jumps ahead is often wrong.
So after a forward jump, expiry ignores the jump until a client's clock confirms the new time. The
clock may also be wrong when the broker starts, so nothing expires before the first client has
connected either.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ciphermq._common import clock, limits
from ciphermq._common.clock import SteadyClock, now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.server.broker.times import Times

_MIN_JUMP_MS: Final = 500
"""The system's clock has jumped if it has moved by more than this many ms against the monotonic
clock. NTP makes smaller corrections gradually, and to both clocks alike.
"""
_LOCAL_JUMP_MS: Final = 7 * limits.DAY * 1000
"""The largest forward jump of the broker's clock that a client on the same machine can confirm.

After a forward jump, messages expire by the new time only once a client's clock has confirmed that
time. A local client reads the same clock as the broker, so its agreement proves nothing. We accept
it anyway for jumps up to this size, because many brokers have only local clients, and most small
jumps are corrections. A container with an address of its own counts as another machine.
"""
_INTERVAL: Final = 1.0
"""Seconds between two comparisons of the system's clock with the monotonic clock. We must poll,
because no event tells a process that the system's clock has jumped.
"""

_log = get_logger("engine")


def _awake_ms() -> int:
    """Return the time of the event loop's timers, which stops while the machine is suspended."""
    return clock.source.monotonic_ns() // 1_000_000


class BrokerClock:
    """A monotonic clock, and the time of day's offset from it. Times are in ms since 1970."""

    def __init__(
        self,
        steady: Callable[[], int] | None = None,
        system: Callable[[], int] = now_ms,
        awake: Callable[[], int] = _awake_ms,
    ) -> None:
        """Create the clock.

        `steady` is the monotonic clock. It starts with the same value as `system`, the wall clock,
        but doesn't jump when the wall clock is set. `awake` is a clock that stops while the machine
        is suspended.
        """
        self.steady = steady or SteadyClock()
        self._system = system
        self._awake = awake
        self._suspended_ms = self.steady() - awake()
        self._agreed_ms = 0
        """The value that `offset_ms` had when a client's clock last agreed with the broker's."""
        self._listeners: list[Callable[[], None]] = []
        self.offset_ms = 0
        """The time of day minus the monotonic time."""
        self.unconfirmed_ms = 0
        """How far the clock has jumped forwards since a client's clock last agreed with it."""
        self.expiry_paused = False
        """Whether expiry is paused because the broker's clock may be wrong: since the broker's
        start no client has connected, or only clients whose clocks disagree with it.
        """
        self.jumps = 0

    # --- times --------------------------------------------------------------------------------

    def time_of_day(self) -> int:
        """Return the system's time, as of the last `check`."""
        return self.steady() + self.offset_ms

    def trusted(self) -> int:
        """Return the time of day, minus any forward jumps that no client's clock has confirmed."""
        return self.time_of_day() - self.unconfirmed_ms

    def left_until(self, expires_ms: int) -> int | None:
        """Return the ms left until `expires_ms`; None if `expires_ms` is 0 or expiry is paused."""
        if not expires_ms or self.expiry_paused:
            return None
        return max(0, expires_ms - self.trusted())

    @property
    def set_back_ms(self) -> int:
        """How far the clock has jumped backwards since a client's clock last agreed with it."""
        return max(0, self._agreed_ms - self.offset_ms)

    def times(self) -> Times:
        """Return the clock offsets for the broker's state machine."""
        trusted_ms = self.offset_ms - self.unconfirmed_ms
        return Times(self.offset_ms, trusted_ms, self.expiry_paused, self._agreed_ms)

    def retention(self) -> int:
        """Return the time to use when deciding whether stored data is old enough to be deleted."""
        return min(self.steady(), self.trusted())

    # --- changes ------------------------------------------------------------------------------

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each change of the clocks that requires new deadlines."""
        self._listeners.append(listener)

    def _changed(self) -> None:
        for listener in self._listeners:
            listener()

    def pause_expiry(self) -> None:
        """Pause expiry until a client connects whose clock doesn't disagree with the broker's."""
        self.expiry_paused = True
        self._changed()

    async def watch(self) -> None:
        """Check for jumps of the system's clock, until cancelled."""
        while True:
            self.check()
            await asyncio.sleep(_INTERVAL)

    def check(self) -> None:
        """Follow the system's clock if it has jumped."""
        before, system, awake, after = self.steady(), self._system(), self._awake(), self.steady()
        if after - before > _MIN_JUMP_MS // 2:
            # The process was paused between the clock readings. That would look like a jump, so
            # wait for the next check.
            return
        suspended_ms = after - awake - self._suspended_ms
        if suspended_ms > _MIN_JUMP_MS:
            self._suspended_ms += suspended_ms
            _log.warning("the clock jumped: the machine was suspended", seconds=suspended_ms / 1000)
            self.jumps += 1
            self._changed()
        jump_ms = system - after - self.offset_ms
        if abs(jump_ms) > _MIN_JUMP_MS:
            self.offset_ms += jump_ms
            self.unconfirmed_ms = max(0, self.unconfirmed_ms + jump_ms)
            self.jumps += 1
            said = f"the system's clock jumped {'forwards' if jump_ms > 0 else 'backwards'}"
            if self.unconfirmed_ms > _LOCAL_JUMP_MS:
                said += (
                    ": nothing expires by the new time until a client on another machine connects "
                    "that agrees, or the broker is restarted"
                )
            elif self.unconfirmed_ms > _MIN_JUMP_MS:
                said += ": nothing expires by the new time until a client connects that agrees"
            _log.warning(said, seconds=abs(jump_ms) / 1000)
            self._changed()

    def hear(self, client_ms: int, *, elsewhere: Callable[[], bool] = lambda: True) -> None:
        """Compare the broker's clock with `client_ms`, the time in a client's HELLO (0 if none).

        If the two agree, that can confirm an earlier jump of the broker's clock. `elsewhere` says
        whether the client is on another machine. A client on this machine reads the same clock, so
        it can't confirm a jump larger than `_LOCAL_JUMP_MS`.

        After the broker's start, expiry is paused until a client connects that has an agreeing
        clock or sends no time.
        """
        self.check()
        before = self.times()
        ahead_ms = client_ms - self.time_of_day()
        if not client_ms:
            self.expiry_paused = False
        elif abs(ahead_ms) <= limits.CLOCK_SKEW * 1000:
            self.expiry_paused = False
            unconfirmed_ms = self.unconfirmed_ms
            # A client's clock may differ from ours by up to `limits.CLOCK_SKEW`. If our clock has
            # jumped by less than that, the client's time may fit both the old and the new time. So
            # the client confirms the jump only if its time is at least as close to the new time as
            # to the old one.
            near = all(
                abs(ahead_ms) <= abs(ahead_ms + jump_ms)
                for jump_ms in (unconfirmed_ms, self.offset_ms - self._agreed_ms)
            )
            if near and (unconfirmed_ms <= _LOCAL_JUMP_MS or elsewhere()):
                self._agreed_ms, self.unconfirmed_ms = self.offset_ms, 0
                if unconfirmed_ms > _MIN_JUMP_MS:
                    _log.info("a client's clock agrees with the new time: messages expire by it")
        if self.times() != before:
            self._changed()

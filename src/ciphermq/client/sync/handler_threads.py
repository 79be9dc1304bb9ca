"""Runs the handlers of a blocking `Receiver.run`, in the caller's thread or in worker threads."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from ciphermq._common import django_connections
from ciphermq._common.process import threads
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.calls.scheduler import HandlerScheduler

_POLL = 0.1
"""Seconds between checks whether a running handler has timed out, once the receiver has ended."""
_IDLE_POLL = 1.0
"""Seconds between checks whether the receiver has ended."""


class HandlerThreads:
    """The worker threads of one call of `Receiver.run`."""

    def __init__(
        self,
        handler: Callable[[Any], object],
        scheduler: HandlerScheduler,
        next_call: Callable[[], HandlerCall | None],
        *,
        passes_call: bool,
    ) -> None:
        """`handler` gets the `HandlerCall` if `passes_call` is true, and otherwise the message."""
        self._handler = handler
        self._passes_call = passes_call
        self._scheduler = scheduler
        self._next_call = next_call
        self._calls: dict[int, HandlerCall] = {}
        """The handler call that each worker is running, by the worker's number."""

    def work(self, slot: int = 0) -> None:
        """Run handler calls in this thread until there are no more. `slot` numbers the worker."""
        while (call := self._next_call()) is not None:
            self._calls[slot] = call
            try:
                result = call.context.run(self._call, call if self._passes_call else call.message)
            except Exception as error:  # noqa: BLE001 - whatever it is, the next one is delivered
                ask = self._scheduler.diagnosis(call, error)
                self._scheduler.raised(call, error, ask() if ask else None)
            else:
                self._scheduler.returned(call, result)
            del self._calls[slot]

    def _call(self, argument: object) -> object:
        if not django_connections.is_used():
            return self._handler(argument)
        return django_connections.call_as_in_request(self._handler, argument)

    def work_in_threads(
        self, count: int, stop: Callable[[], None], is_over: Callable[[], bool]
    ) -> None:
        """Run `work` in `count` threads, and wait for them to end.

        Once `is_over` returns True, handlers that have timed out are no longer waited for.
        """
        faults: list[BaseException] = []

        def work(slot: int) -> None:
            try:
                self.work(slot)
            except BaseException as error:  # noqa: BLE001 - raised below, in the caller's thread
                faults.append(error)
                stop()
            finally:
                django_connections.close_all()
                ended[slot].set()

        def join() -> None:
            for slot in range(count):
                while not ended[slot].wait(_POLL if is_over() else _IDLE_POLL):
                    if is_over() and (call := self._calls.get(slot)) and call.timed_out:
                        break

        ended = [threading.Event() for _ in range(count)]
        for slot in range(count):
            name = f"ciphermq handler {slot}"
            threads.Thread(target=work, args=(slot,), name=name, daemon=True).start()
        try:
            join()
        except BaseException:
            # Ctrl-C: start no more handlers, and let the running ones finish.
            stop()
            join()
            raise
        if faults:
            raise faults[0]

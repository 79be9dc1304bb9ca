"""Runs a `Service` for a test, and finds out when services have nothing left to do."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from ciphermq import sync
from ciphermq._common.clock import now_ms
from ciphermq._common.process import threads
from ciphermq.client.outbox import row_states
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.relay import foreign_rows
from ciphermq.client.receiving.calls.handling import names_of
from ciphermq.client.receiving.messages import Message
from ciphermq.database.operations import query
from ciphermq.errors import UsageError, WaitTimeout
from ciphermq.service.runner import ServiceRunner
from ciphermq.service.service import Service
from ciphermq.testing import real_clock
from ciphermq.testing.dead_letters import DeadLetterWatch
from ciphermq.testing.engines import in_any_loop
from ciphermq.testing.open_transactions import OpenTransactions

# ruff: noqa: SLF001 - a service shows its runner only to this helper and to `ciphermq run`

_SHORTEST_PAUSE: Final = 0.02
_LONGEST_PAUSE: Final = 0.25
"""Each check queries the broker and the databases, which slows down the services that we wait for.
So the pause between checks grows with the wait, as a tenth of the time that has passed."""

_UNSETTLED: Final = (
    f"SELECT DISTINCT receivers, routing_key, {row_states.IS_TO_SEND} FROM ciphermq_outbox_waiting"  # noqa: S608
    " JOIN ciphermq_outbox_route r ON r.id = route WHERE due_ms <= $1::bigint"
    # Skip messages that wait for an earlier message with the same ordering key.
    # If that earlier message is due, this query finds it anyway. If it is not due, the waiting
    # messages can't be sent yet.
    f" AND {row_states.IS_NOT_HELD}"
    f" AND {foreign_rows.not_among(2)}"
    " UNION SELECT receivers, routing_key, 1 = 1 FROM ciphermq_outbox_sealed"
    " JOIN ciphermq_outbox_route r ON r.id = route"
)
"""Selects each destination that has messages in the Outbox, and whether any of those messages is
still unsent.
"""


class ServiceThread:
    """Runs a service in its own thread and event loop, so blocking and async tests can use it."""

    def __init__(self, service: Service, database: object, identity: Path, url: str) -> None:
        self.service = service
        self.handler_errors: list[Exception] = []
        self.failed: set[tuple[str, str]] = set()
        """The messages on which a handler has failed. Each is a pair: the name of its queue, and
        the id by which the broker knows the message.
        """
        self._failure: BaseException | None = None
        self._runner: ServiceRunner | None = None
        begun = threading.Event()

        async def run() -> None:
            try:
                with (
                    in_any_loop(service._where if database is None else database),
                    service._running(database, identity, url) as self._runner,
                ):
                    self._runner.on_error = self._note_error
                    begun.set()
                    await self._runner.run(None)
            except BaseException as error:  # noqa: BLE001 - `check` raises it in the test
                self._failure = error
            finally:
                begun.set()

        def run_in_own_loop() -> None:
            with asyncio.Runner(loop_factory=real_clock.RealClockLoop) as loop:
                loop.run(run())

        self._thread = threads.Thread(target=run_in_own_loop, daemon=True)
        self._thread.start()
        begun.wait()

    def _note_error(self, error: Exception, message: Message) -> None:
        self.failed.add((message.queue, names_of(message)["broker_id"]))
        self.handler_errors.append(error)

    def why_not_ready(self) -> str | None:
        """Return why the service is not ready, or None. If it has failed, raise its error."""
        self.check()
        return self.service.why_not_ready()

    def check(self) -> bool:
        """Return whether the service is running. If it has failed, raise its error, once."""
        running = self._thread.is_alive()
        if (failure := self._failure) is not None:
            self._failure = None
            raise failure
        return running

    def close(self) -> None:
        """Stop the service, and wait for its end."""
        if self._runner is not None:
            self._runner.stop()
        self._thread.join()
        self.check()


def wait_while(reason: Callable[[], str | None], timeout: float) -> None:
    """Wait until `reason` returns None, or raise `WaitTimeout` with the last reason it gave."""
    start = real_clock.monotonic()
    while (found := reason()) is not None:
        waited = real_clock.monotonic() - start
        if waited >= timeout:
            raise WaitTimeout(f"after {timeout:g} s, {found}")
        time.sleep(min(max(waited / 10, _SHORTEST_PAUSE), _LONGEST_PAUSE))


def why_busy(
    threads: Sequence[ServiceThread],
    others: Sequence[Service],
    admin: sync.Client,
    dead_letters: DeadLetterWatch,
    transactions: OpenTransactions,
    *,
    allow_errors: bool,
) -> str | None:
    """Return what the services still have to do, or None if they are idle."""
    if not (threads or others):
        raise UsageError("no service runs: call the broker's `run`, or name the services")
    services = [*(each.service for each in threads if each.check()), *others]
    runners = {each.name: each._runner for each in services if each._runner is not None}
    calls = [each.metrics.calls for each in runners.values()]
    reasons = (f"{each.name}: {why}" for each in services if (why := each.why_not_ready()))
    reason = next(reasons, None) or next(_work_left(runners, admin, transactions), None)
    dead = dead_letters.new(admin, [each.failed for each in threads])
    if dead and not allow_errors:
        raise AssertionError(f"{'; '.join(dead)}. If the test expects that, give allow_errors=True")
    for thread in threads:
        if thread.handler_errors and not allow_errors:
            raise thread.handler_errors.pop(0)
        if allow_errors:
            thread.handler_errors.clear()
    # A handler that ran during these checks may have added a message to an Outbox that was already
    # checked. So the services are idle only if no handler was called meanwhile.
    if reason is None and calls != [each.metrics.calls for each in runners.values()]:
        return "the handlers are still busy"
    return reason


def _work_left(
    runners: dict[str, ServiceRunner], admin: sync.Client, transactions: OpenTransactions
) -> Iterator[str]:
    """Yield a description of each piece of unfinished work.

    The checks follow a message's path (transaction, Outbox, queue, handler), so that a message that
    moves on in the meantime is not missed.
    """
    queues = [queue for runner in runners.values() for queue in runner.queues]
    for name, runner in runners.items():
        if transactions.may_have_message(runner.database):
            yield (
                f"a transaction in which {name} has sent is not committed. For a test that never "
                "commits, such as Django's TestCase, use `InlineBroker`"
            )
        foreign = runner.database.read(foreign_rows.keys_in(runner.database.identity()))
        if runner.database.read(foreign_rows.hold_others(foreign)):
            raise UsageError(
                f"a message of {name} waits behind one with the same `key` from another "
                "deployment, such as an earlier test's: give each test its own database or keys, "
                "or remove that message with `ciphermq outbox cancel-foreign`"
            )
        if runner.database.read(key_order.has_new()):
            yield f"{name} has new messages with an ordering key that are not sent yet"
        for to, queue, unsent in runner.database.read(query(_UNSETTLED, now_ms(), foreign)):
            if unsent:
                yield f"{name} has unsent messages for {to}: has the test created that identity?"
            elif (queue or to) in queues:
                yield (
                    f"{name} has no receipt from {to}: that handler is failing, or doesn't have "
                    f"{name} among its senders"
                )
    for queue in queues:
        info = admin.queue_info(queue)
        if count := info["messages_ready"] + info["messages_unacked"]:
            yield f"the queue {queue} still has {count} messages"
    for name, runner in runners.items():
        # A message is acked when its handler's transaction commits. The after-commit hooks run
        # later, so they may still be running although the queue is empty. So also check for running
        # calls.
        if any(worker.working_calls() for worker in runner._workers):
            yield f"a handler of {name}, or a hook after its commit, is still running"

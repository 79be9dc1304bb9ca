"""Redeclares queues, exchanges and bindings that are in the catalog but missing in RabbitMQ.

An operator, an ``expires`` policy or a rebuilt cluster can remove anything from RabbitMQ. A server
notices a missing queue when it uses the queue, and when it counts all queues. AMQP can't list
bindings, so all bindings are added again from time to time, which has no effect on the existing
ones.

A repair only ever creates things. While it does, it holds the lock on the object's row in
PostgreSQL. So it can't bring back something that another server is deleting, and only one server
reports each loss. See `topology_locks`.

If one of the servers' internal queues is deleted before a server first uses it, its delayed or
expired messages are lost without an alert.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.errors import NotFound, PreconditionFailed, Refused, Unavailable
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.broker import Broker

_CHECK_INTERVAL: Final = 30.0
"""The minimum seconds between two checks of all exchanges and bindings."""
_INTERVAL_FACTOR: Final = 20
"""If checking all exchanges and bindings is slow, the next check waits at least this many times as
long as the last one took.
"""
_BINDINGS_PER_LOCK: Final = 100
"""The most bindings that are repaired in one transaction, which locks their rows. The number is
limited because a client that removes one of these bindings has to wait until all of them are done.
"""

_log = get_logger("engine")


class TopologyRepair:
    """Declares again the queues, exchanges and bindings that have vanished from RabbitMQ.

    The methods raise `Unavailable`, or the error with which RabbitMQ refuses a declaration.
    """

    def __init__(
        self,
        broker: Broker,
        topology: ClusterTopology,
        shared: PostgresTopology,
        declarations: Declarations,
        tasks: EngineTasks,
        on_loss: Callable[[str], None],
    ) -> None:
        """Connect to the engine's other parts.

        `on_loss` gets the name of each queue that had vanished and was declared again.
        """
        self._on_loss = on_loss
        self._broker = broker
        self._topology = topology
        self._shared = shared
        self._declarations = declarations
        self._tasks = tasks
        self._running: dict[Hashable, asyncio.Task[Any]] = {}
        self._missing: set[str] = set()
        self._check_at = 0.0
        self._wake = asyncio.Event()
        self._failures: set[str] = set()
        """The descriptions of the repairs that have failed since the last periodic check of all
        exchanges and bindings. This set ensures that each failure is logged only once.
        """
        self._earlier_failures: set[str] = set()
        """The repairs that failed before the last periodic check of all exchanges and bindings.
        They still count as failed, because they may not have been retried yet.
        """
        self.own: dict[str, QueueSpec] = {}
        """The internal queues, such as delay queues, that this server has declared. They are not in
        the catalog.
        """
        self.queues_recreated = 0

    @property
    def refused(self) -> int:
        """The number of queues and exchanges whose repair RabbitMQ has recently refused."""
        return len(self._failures | self._earlier_failures)

    async def _run_shared[T](self, key: Hashable, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `work` and return its result. Concurrent calls with one `key` share a single run."""
        task = self._running.get(key)
        if task is None or task.done():
            task = self._running[key] = self._tasks.start(work())
            task.add_done_callback(partial(self._forget, key))
        await asyncio.wait([task])
        if task.cancelled():
            raise Unavailable("the broker is stopping")
        result: T = task.result()
        return result

    def _forget(self, key: Hashable, task: asyncio.Task[Any]) -> None:
        if self._running.get(key) is task:
            del self._running[key]
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved, in case no caller still waits

    # --- queues -------------------------------------------------------------------------------

    async def declare_own(self, spec: QueueSpec) -> None:
        """Declare an internal queue, such as a delay queue, unless this server already has."""
        if spec.name not in self.own:
            await self._declarations.queue(spec)
            self.own[spec.name] = spec

    async def queue(self, name: str, *, rebind: bool = False) -> bool:
        """Declare a queue again if it is missing; return False if a client has deleted it.

        With `rebind`, the queue's bindings are added again even if the queue exists.
        """
        return await self._run_shared(
            ("queue", name, rebind), partial(self._queue, name, rebind=rebind)
        )

    async def _queue(self, name: str, *, rebind: bool) -> bool:
        if name in self.own:
            await self._recreate(self.own[name])
            return True
        if not rebind and await self._declarations.exists(QueueSpec(name)):
            return True
        bindings = await available(self._shared.locks.queue(name, self._recreate))
        if bindings is None:
            await self._topology.learn_queue(name)
            return False
        await self._bindings(bindings)
        return True

    async def _recreate(self, spec: QueueSpec) -> None:
        if not await self._declarations.exists(spec):
            await self._declarations.queue(spec)
            self.queues_recreated += 1
            self._on_loss(spec.name)
            _log.error(
                "a queue was gone from RabbitMQ and was declared again: its messages are lost",
                queue=spec.name,
            )

    # --- exchanges and bindings ---------------------------------------------------------------

    async def route(self, exchange: str, queues: Sequence[str]) -> None:
        """Repair the route from `exchange` to `queues`, after RabbitMQ failed to route a batch."""
        await self._run_shared(
            ("route", exchange, *queues), partial(self._route, exchange, set(queues))
        )

    async def _route(self, exchange: str, queues: set[str]) -> None:
        if exchange:
            await self._topology.learn_exchange(exchange, bindings=True)
        for name in queues:
            await self._topology.learn_queue(name)
            await self.queue(name)
        if (found := self._broker.state.exchanges.get(exchange)) is not None:
            await self._bindings([each for each in found.bindings if each.queue in queues])

    async def exchange(self, name: str) -> None:
        """Declare an exchange again if it is missing, with all its bindings."""
        await self._run_shared(("exchange", name), partial(self._exchange, name))

    async def _exchange(self, name: str) -> None:
        if await self._declarations.exists(ExchangeSpec(name)):
            return
        await available(self._shared.locks.exchange(name, self._recreate_exchange))
        if (found := self._broker.state.exchanges.get(name)) is not None:
            await self._bind(list(found.bindings))

    async def _recreate_exchange(self, spec: ExchangeSpec) -> None:
        if not await self._declarations.exists(spec):
            await self._declarations.exchange(spec)
            _log.error(
                "an exchange was gone from RabbitMQ and was declared again", exchange=spec.name
            )

    async def _bindings(self, bindings: list[Binding]) -> None:
        for name in {each.exchange for each in bindings}:
            await self.exchange(name)
        await self._bind(bindings)

    async def _bind(self, bindings: list[Binding]) -> None:
        for first in range(0, len(bindings), _BINDINGS_PER_LOCK):
            some = bindings[first : first + _BINDINGS_PER_LOCK]
            await available(self._shared.locks.bindings(some, self._bind_locked))

    async def _bind_locked(self, bindings: list[Binding]) -> None:
        with suppress(NotFound, PreconditionFailed):
            await self._declarations.bind(*bindings)
            return
        # One binding has failed, and must not hold up the others. So add them one by one.
        for binding in bindings:
            try:
                await self._declarations.bind(binding)
            except NotFound:
                pass  # the binding is added when its missing queue or exchange is repaired
            except PreconditionFailed as error:  # such as a stored pattern with too many wildcards
                self._report(f"binding {binding.routing_key!r} of queue {binding.queue!r}", error)

    # --- in the background --------------------------------------------------------------------

    def note_missing(self, queue: str) -> None:
        """Note that a queue is missing from RabbitMQ, so that `watch` declares it again soon."""
        self._missing.add(queue)
        self._wake.set()

    def check_soon(self) -> None:
        """Check all exchanges and bindings soon.

        This is for after a reconnect, because the cluster may have been rebuilt meanwhile.
        """
        self._check_at = 0.0
        self._wake.set()

    async def watch(self) -> None:
        """Repair the queues that were found missing, and regularly check exchanges and bindings.

        This runs until it is cancelled.
        """
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            if missing := self._missing:
                self._missing = set()
                # If the repair fails, the next periodic count of all queues finds the same queues
                # missing again.
                with suppress(Refused):
                    await self._queues(missing)
            if (began := loop.time()) >= self._check_at:
                self._check_at = began + _CHECK_INTERVAL
                with suppress(Refused):
                    await self._check_all()
                if self._check_at:
                    self._check_at = loop.time() + max(
                        _CHECK_INTERVAL, _INTERVAL_FACTOR * (loop.time() - began)
                    )
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._check_at):
                    await self._wake.wait()

    async def _queues(self, names: set[str]) -> None:
        if not names <= self.own.keys():
            # Skip the emptied queues that stayed in RabbitMQ when the queues were moved back to a
            # journal. Operators are advised to delete those, so they must not be recreated.
            names -= await available(self._shared.leftovers())
        await self._each((f"queue {name!r}", partial(self.queue, name)) for name in names)

    async def _check_all(self) -> None:
        self._earlier_failures, self._failures = self._failures, set()
        await self._topology.learn()
        await self._each(
            (f"exchange {name!r}", partial(self._check_exchange, name))
            for name in list(self._broker.state.exchanges)
        )

    async def _check_exchange(self, name: str) -> None:
        await self.exchange(name)
        if (found := self._broker.state.exchanges.get(name)) is not None:
            await self._bind(list(found.bindings))

    async def _each(
        self, repairs: Iterable[tuple[str, Callable[[], Coroutine[Any, Any, object]]]]
    ) -> None:
        """Run the `repairs`, which are pairs of a description and a function.

        If RabbitMQ refuses one repair, the others still run.
        """
        for what, repair in repairs:
            try:
                await repair()
            # RabbitMQ or PostgreSQL is unavailable, so the other repairs would fail too. The outage
            # is logged elsewhere.
            except Unavailable:
                return
            except Refused as error:
                self._report(what, error)
            else:
                self._failures.discard(what)
                self._earlier_failures.discard(what)

    def _report(self, what: str, error: Refused) -> None:
        """Log that RabbitMQ has refused the repair of `what`, once in each periodic check."""
        if what not in self._failures:
            self._failures.add(what)
            _log.error("RabbitMQ's topology can't be repaired", what=what, reason=str(error))

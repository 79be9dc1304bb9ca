"""Delivers an `InlineBroker`'s messages to handlers in order, and reports failures to the test."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import ExitStack
from itertools import count
from typing import Final, NamedTuple

from ciphermq._common import arguments, clock, limits
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.opening.acceptance import Acceptance
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.errors import NotForThisReceiver, Requeue, SenderNotAllowed, UsageError
from ciphermq.protocol import ids
from ciphermq.service.handlers import HandlerDefinition
from ciphermq.service.service import Service, encoded_message
from ciphermq.testing.inline.calls import InlineCall
from ciphermq.testing.inline.queues import QueuedCopy, RecordedSend, not_rolled_back
from ciphermq.testing.inline.services import InlineService, InlineServices

INLINE_CHAIN: Final = 10_000  # limit
"""The longest chain of handlers that each send the next message, in one call of
`InlineBroker.run_until_idle`. A longer chain is treated as an infinite loop."""

_IN_TEST_TRANSACTION: Final = (
    "If that is the test's own transaction, first call `use(service, database=connection)`"
)


class _InlineDelivery(NamedTuple):
    send: RecordedSend
    copy: QueuedCopy
    service: InlineService
    handler: HandlerDefinition
    depth: int = 0
    """The length of the chain of handler calls in this run that led to this message."""

    @property
    def key(self) -> Hashable:
        """The ordering key. Deliveries with equal keys are handled one by one, in sending order."""
        send = self.send
        if send.order_key is None:
            return self.copy
        return send.sent.sender, self.handler.queue, send.order_key

    @property
    def has_ended(self) -> bool:
        """Whether this delivery is over, so that the next with the same ordering key may start."""
        if self.send.is_cancelled:
            return True
        outcome = self.copy.outcome
        return outcome is not None and not (outcome == "rejected" and self.send.holds_key)


class InlineDispatcher:
    """One call of `run_until_idle` or `deliver`."""

    def __init__(
        self,
        broker: InlineServices,
        services: Sequence[Service],
        groups: Mapping[str, Collection[str]],
        *,
        blocks: bool = False,
    ) -> None:
        if not services:
            raise UsageError("name the services whose handlers are to run")
        self._queues = broker.queues
        self._services = [broker.of(each) for each in services]
        self._groups = groups
        self._blocks = blocks
        self._seen = 0
        self._seen_cancelled = 0
        self._numbers = count()
        self._by_key: dict[Hashable, deque[_InlineDelivery]] = {}
        self._next: list[tuple[int, int, _InlineDelivery]] = []
        """The deliveries that may be made next, as a heap by due time. It has at most one delivery
        for each ordering key, the earliest one sent.
        """

    async def deliver(
        self,
        payload: object,
        sender: str,
        topic: str | None,
        queue: str | None,
        routing_key: str | None,
        headers: Mapping[str, str] | None,
        content_type: str | None,
    ) -> None:
        """See `InlineBroker.deliver`."""
        (service,) = self._services
        if not ids.is_client_id(arguments.name("sender", sender)):
            raise arguments.wrong("sender", "a client id, such as 'shop'", sender, quote=True)
        if topic is not None:
            if queue is not None or routing_key is not None:
                raise UsageError("a `topic` has its own queue: leave out `queue` and `routing_key`")
            queue = ids.topic_queue(service.name, ids.check_topic(arguments.name("topic", topic)))
        elif queue is None:
            queue = next(iter(service.handlers)) if len(service.handlers) == 1 else service.name
        if (handler := service.handlers.get(queue)) is None:
            raise UsageError(_no_handler(service, queue))
        to = queue if handler.is_group else service.name
        if routing_key is None:
            options = SendOptions(to, None if queue == to else queue)
        else:
            options = SendOptions(to, None, handler.routes[-1][0], routing_key, receipts=False)
        send = RecordedSend(sender, encoded_message(payload, headers, content_type), options, 0)
        if (copy := send.copy_for(handler)) is None:
            raise UsageError(f"handler `{handler.name}` is not bound to the key {routing_key!r}")
        await service.start(blocks=self._blocks)
        await self._handle(_InlineDelivery(send, copy, service, handler))

    async def run(self, advance: object, allow_errors: bool) -> None:
        """See `InlineBroker.run_until_idle`."""
        if not 0 <= (seconds := arguments.seconds("advance", advance)) <= 100 * limits.MAX_DELAY:
            raise arguments.wrong("advance", "from 0 seconds to 100 years", advance)
        queues = self._queues
        last_offset_ms = queues.offset_ms + round(seconds * 1000)
        # `_take_new` raises if a send is still uncommitted. We check that before starting the
        # services, because the send's transaction may hold a database lock for which `on_start`
        # would wait.
        self._take_new(0)
        for service in self._services:
            await service.start(blocks=self._blocks)
        self._take_new(0)
        with ExitStack() as connections:
            for service in self._services:
                connections.enter_context(service.database.keeping_connection())
            await self._handle_due(last_offset_ms, allow_errors=allow_errors)
        queues.offset_ms = last_offset_ms

    async def _handle_due(self, last_offset_ms: int, *, allow_errors: bool) -> None:
        queues = self._queues
        while self._next and self._next[0][0] <= clock.now_ms() + last_offset_ms:
            due_ms, _, delivery = heapq.heappop(self._next)
            if delivery.send.is_cancelled:
                continue
            queues.offset_ms += max(0, due_ms - queues.now_ms())
            try:
                await self._handle(delivery)
            except Exception:
                if not allow_errors:
                    raise
            self._advance(delivery.key)
            self._take_new(delivery.depth + 1)

    def _advance(self, key: Hashable) -> None:
        """Schedule an ordering key's next delivery, if the first one has ended."""
        waiting = self._by_key.get(key)
        if not (waiting and waiting[0].has_ended):
            return
        while waiting and waiting[0].has_ended:
            waiting.popleft()
        if waiting:
            self._schedule(waiting[0])

    def _take_cancellations(self) -> None:
        new = self._queues.cancelled[self._seen_cancelled :]
        self._seen_cancelled += len(new)
        for job in filter(self._is_for_us, new):
            sender, cancellation = job.sent.sender, job.standing_cancellation()
            if cancellation is not None and not cancellation.is_committed:
                raise AssertionError(
                    f"a cancellation of {sender!r} is not committed: commit after `cancel`. "
                    + _IN_TEST_TRANSACTION
                )
            self._advance((sender, job.queue_of(sender), job.order_key))

    def _take_new(self, depth: int) -> None:
        self._take_cancellations()
        new = self._queues.sends[self._seen :]
        self._seen += len(new)
        for send in not_rolled_back([each for each in new if self._is_for_us(each)]):
            for delivery in self._deliveries(send, depth):
                if depth > INLINE_CHAIN:
                    raise AssertionError(
                        f"handler `{delivery.handler.name}` still gets messages after a chain of "
                        f"{INLINE_CHAIN} calls: do the handlers answer each other forever?"
                    )
                if not send.is_committed:
                    raise AssertionError(
                        f"a message of {send.sent.sender!r} is not committed: commit after `send`. "
                        + _IN_TEST_TRANSACTION
                    )
                waiting = self._by_key.setdefault(delivery.key, deque())
                waiting.append(delivery)
                if len(waiting) == 1:
                    self._schedule(delivery)

    def _is_for_us(self, send: RecordedSend) -> bool:
        return any(
            service.name in send.sent.to or any(map(send.copy_for, service.handlers.values()))
            for service in self._services
        )

    def _deliveries(self, send: RecordedSend, depth: int) -> list[_InlineDelivery]:
        found: dict[str, _InlineDelivery] = {}
        for service in self._services:
            for queue, handler in service.handlers.items():
                if (copy := send.copy_for(handler)) is not None:
                    found.setdefault(queue, _InlineDelivery(send, copy, service, handler, depth))
        for service in self._services:
            queue = send.queue_of(service.name)
            waits = queue in send.copies and send.copies[queue].outcome is None
            waits = waits and not send.is_cancelled
            if waits and service.name in send.sent.to and queue not in found:
                raise AssertionError(_no_handler(service, queue))
        return [each for each in found.values() if not each.has_ended]

    def _schedule(self, delivery: _InlineDelivery) -> None:
        # The only deliveries that get here with an outcome are rejected ones that were sent with
        # `on_reject="hold"`. We don't schedule such a delivery, so it keeps blocking the later
        # messages with its ordering key.
        if delivery.copy.outcome is None:
            heapq.heappush(self._next, (delivery.copy.due_ms, next(self._numbers), delivery))

    async def _handle(self, delivery: _InlineDelivery) -> None:
        send, copy, service, handler, _ = delivery
        if send.has_expired(self._queues.now_ms()):
            copy.outcome = "expired"
            return
        call = InlineCall(handler, service.database, send, copy)
        if (settlement := self._refusal(delivery)) is None:
            copy.is_running = True
            try:
                await service.call(
                    handler.function,
                    call.run,
                    call.run_async,
                    blocks=self._blocks,
                    has_transaction=handler.has_transaction,
                )
            except Requeue:
                return
            except Exception:
                self._count_failure(delivery)
                raise
            finally:
                copy.is_running = False
                copy.deliveries += 1
            settlement = call.settlement
        about = f"the message of {send.sent.sender!r} for handler `{handler.name}`"
        if settlement.action is Disposition.REJECT:
            copy.outcome = "rejected"
            why = ": ".join(filter(None, (settlement.reason, settlement.detail)))
            raise AssertionError(f"{about} is rejected: {why}") from call.invalid
        if settlement.action is Disposition.NACK:
            self._count_failure(delivery, settlement.delay)
        if settlement.delay:
            copy.due_ms = self._queues.now_ms() + round(settlement.delay * 1000)
        if settlement.action is Disposition.NACK:
            raise AssertionError(f"{about} is nacked")

    def _count_failure(self, delivery: _InlineDelivery, delay: float | None = None) -> None:
        """Count a failed attempt, and postpone the message by the handler's `backoff`, if it has
        one. If the handler has nacked the message with an explicit `delay`, the `backoff` doesn't
        apply.
        """
        copy, backoff = delivery.copy, delivery.handler.backoff
        copy.failures += 1
        if backoff is not None and delay is None and copy.outcome is None:
            copy.due_ms = self._queues.now_ms() + round(backoff.pause_after(copy.failures) * 1000)

    def _refusal(self, delivery: _InlineDelivery) -> Settlement | None:
        """Return the rejection that a real receiver would make before decrypting, or None."""
        sent = delivery.send.sent
        name = delivery.service.name
        if name not in sent.to and not any("/" in each for each in sent.to):
            detail = f"its `to` doesn't name {name!r}, which can't open it"
            return settlements.reject(NotForThisReceiver.code, detail)
        accepted = Acceptance.of(None, delivery.handler.senders, None)
        members = (arguments.names(it, self._groups.get(it, ())) for it in accepted.groups)
        if accepted.accepts_client(sent.sender) or any(sent.sender in each for each in members):
            return None
        hint = ", and `InlineBroker.groups` lists their members" if accepted.groups else ""
        detail = f"its senders are {delivery.handler.senders}{hint}"
        return settlements.reject(SenderNotAllowed.code, detail)


def _no_handler(service: InlineService, queue: str) -> str:
    return (
        f"the service {service.name!r} has no handler for the queue {queue!r}, only for "
        f"{list(service.handlers)}: correct `topic` or `queue`, or import the handler's module"
    )

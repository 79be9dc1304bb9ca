"""Receives from one queue in the client's thread, for an application that runs in other threads.

After a lost connection, the broker redelivers unacked messages, although the application may still
be processing them. So a consumer remembers which messages the application holds. If such a message
is redelivered, the application's ack later goes to the new delivery. If a recently acked message is
redelivered, because its ack was lost, the consumer acks it again. In neither case does the
application get the message twice.

The broker may instead redeliver a message to another consumer. So after a lost connection, the
messages that the application has not taken yet are dropped. For those that it has taken, it can ask
`HeldMessage.is_ours`, as a Celery worker does before it starts a task (see `lost_tasks`).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.client.receiving.acks import stored_batch_id
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import ReceiveLoop
from ciphermq.kombu.admission import AdmittedMessage, MessageAdmission
from ciphermq.kombu.prefetch import ChannelPrefetch
from ciphermq.kombu.wakeup import Wakeup

_REMEMBERED: Final = 4096
"""How many recently acked messages a consumer remembers. If an ack doesn't reach the broker, the
consumer can then recognise the redelivered message.
"""

Answer = Callable[[Message], None]
"""A method that settles a message, such as `Message.ack` or `Message.reject`."""

_Key = tuple[str | None, str]


def _key(message: Message) -> _Key:
    # A message is identified by its sender as well as its id, because senders choose their own ids.
    # Otherwise one sender's message could take the place of another sender's.
    return message.sender, message.id


def _is_lost(message: Message) -> bool:
    return message.settling.delivery.lost


class HeldMessage(NamedTuple):
    """A message that a consumer has passed to the application."""

    consumer: QueueConsumer
    message: Message

    @property
    def is_ours(self) -> bool:
        """Whether the message is unsettled, and the broker still reserves it for this consumer."""
        return self.consumer.holds(self.message)


class QueueConsumer:
    """A consumer of one queue.

    Other threads use only `ready`, `failure`, `cancelled` and `holds`.
    """

    def __init__(
        self,
        client: Client,
        queue: str,
        admission: MessageAdmission,
        prefetch: ChannelPrefetch,
        wakeup: Wakeup,
        *,
        credit_step: int,
        has_rivals: bool,
        on_loss: Callable[[], None],
    ) -> None:
        """Start consuming from `queue`, which is the queue's name at the broker.

        `has_rivals` says whether other consumers may take messages from the queue. `on_loss` is
        called when unsettled messages have been lost with their connection.
        """
        self.ready: deque[AdmittedMessage] = deque()
        """Messages that have arrived, for the application to take."""
        self.failure: Exception | None = None
        """The error that has ended this consumer, or None."""
        self.credit = 0
        """How many more messages the broker may deliver."""
        self.cancelled = False
        self._wakeup = wakeup
        self._admission = admission
        self._prefetch = prefetch
        self._has_rivals = has_rivals
        self._on_loss = on_loss
        self._held: OrderedDict[_Key, Message] = OrderedDict()
        """The latest delivery of each message that the broker counts as unacked, oldest first."""
        self._lost: dict[_Key, Message] = {}
        """The unsettled messages whose connection has ended, and that have not come back here."""
        self._acked: OrderedDict[_Key, None] = OrderedDict()
        # Credit is the number of messages that the broker may deliver. The subscription sends
        # credit to the broker in steps, and derives the size of a step from its initial prefetch.
        # So create it with a prefetch of `credit_step`, and then set the prefetch to 0 until
        # `ChannelPrefetch` grants credit.
        self._source = client.source(queue, prefetch=credit_step, **admission.client_options)
        self._source.feed.set_prefetch(0)
        self._steps = ReceiveLoop(
            self._source,
            client.arrivals(self._source, limits.PAYLOAD_IN_MEMORY, None),
            client.unbatched_buffer(queue, client.requests.reply),
            screen=admission.from_senders,
        )
        prefetch.add(self)
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        try:
            while self.unacked or not self.cancelled:
                if self._held and _is_lost(next(iter(self._held.values()))):
                    self._note_loss()
                elif messages := list(iter(self._steps.buffer.next_message, None)):
                    self._receive(messages)
                # A Celery task may run, or wait for its turn, for longer than the broker's ack
                # timeout. So each step of the receive loop also extends the timeout of the unacked
                # messages.
                elif (step := self._steps.next_step(None, self._source.renewal)) is not None:
                    await step
            await self._steps.close()
        except Exception as error:  # noqa: BLE001 - whatever it is, the application must get it
            self.failure = error
            self._wakeup.set()
        self._prefetch.remove(self)

    def _note_loss(self) -> None:
        for key in [key for key, message in self._held.items() if _is_lost(message)]:
            self._lost[key] = self._held.pop(key)
        if self._has_rivals:
            # The application's thread takes from the front of `ready` meanwhile, so empty it from
            # the back.
            waiting: deque[AdmittedMessage] = deque()
            with suppress(IndexError):
                while True:
                    waiting.appendleft(self.ready.pop())
            for accepted in waiting:
                if (key := _key(accepted.message)) in self._lost:
                    self._settle(key, Message.release)
                else:
                    self.ready.append(accepted)
            self._prefetch.update()
        self._on_loss()

    def holds(self, message: Message) -> bool:
        """Return whether `message` or its redelivery is unacked on a connection that is alive."""
        latest = self._held.get(_key(message))
        return latest is not None and not _is_lost(latest)

    def _forget(self, key: _Key) -> Message | None:
        """Remove and return an unsettled message's latest delivery, or None if there is none."""
        return self._held.pop(key) if key in self._held else self._lost.pop(key, None)

    def _receive(self, messages: Sequence[Message]) -> None:
        for message in messages:
            key = _key(message)
            if key in self._lost:
                self.credit = max(0, self.credit - 1)
            if (former := self._forget(key)) is not None:
                self._held[key] = message
                if stored_batch_id(former.origin) != stored_batch_id(message.origin):
                    # An Outbox has resent the message, so the broker has two copies.
                    former.settling.discard(former.bits)
                else:
                    former.settling.drop(former.bits)
            elif key in self._acked:
                message.ack()
            elif self.cancelled:
                message.release()
            elif (accepted := self._admission.accept(message)) is not None:
                self._held[key] = message
                self.credit = max(0, self.credit - 1)
                self.ready.append(accepted)
                self._wakeup.set()
        self._prefetch.update()

    def settle(self, message: Message, answer: Answer) -> None:
        """Settle a message that this consumer has delivered, by calling `answer` on it."""
        self._settle(_key(message), answer)
        self._prefetch.update()

    def _settle(self, key: _Key, answer: Answer) -> None:
        message = self._forget(key)
        if message is None:
            return
        # Settling a message normally makes the subscription ask the broker for another one from
        # this queue. But the channel's prefetch limit is shared, and it may be another queue's
        # turn. So lower this queue's prefetch before settling.
        self._source.feed.set_prefetch(len(self._held) + self.credit)
        answer(message)
        if answer is Message.ack:
            self._acked[key] = None
            if len(self._acked) > _REMEMBERED:
                self._acked.popitem(last=False)
        if self.cancelled:
            self._source.wake()
        if self._prefetch.has_ready:
            self._wakeup.set()  # the prefetch limit now lets the application take another message

    # --- prefetch.LimitedConsumer ---------------------------------------------------------------

    @property
    def unacked(self) -> int:
        """The number of messages that have arrived and are not settled."""
        return len(self._held) + len(self._lost)

    def grant(self, credit: int) -> None:
        """Let the broker deliver `credit` more messages."""
        if credit > self.credit:
            self.credit = credit
            self._source.feed.set_prefetch(len(self._held) + credit)

    def requeue_newest(self) -> bool:
        """Requeue the newest message in `ready`. Return False if `ready` is empty."""
        try:
            message = self.ready.pop().message
        except IndexError:
            return False
        self._settle(_key(message), Message.release)
        return True

    # --- end ------------------------------------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether the consumer is cancelled and all its messages are settled."""
        return self._task.done() and self.failure is None

    async def cancel(self) -> None:
        """Stop receiving. Messages that the application has taken can still be settled."""
        if self.cancelled:
            return
        self.cancelled = True
        # Cancel at the broker before requeueing, or the broker would deliver the requeued messages
        # to this consumer again.
        await self._source.end()
        while self.requeue_newest():
            pass
        self._prefetch.update()
        self._source.wake()
        self._wakeup.set()

    async def close(self) -> None:
        """Requeue all unsettled messages, and wait until the broker has received the acks."""
        await self.cancel()
        for key in [*self._held, *self._lost]:
            self._settle(key, Message.release)
        await self._task
        if self.failure is not None:
            await self._steps.close()

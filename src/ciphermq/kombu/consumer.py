"""Receives from one queue in the client's thread, for an application in others.

The broker redelivers unacked messages after a lost connection, while the application may still be
processing them. So a consumer remembers which messages the application has. A message that comes
again takes the place of its former delivery, and one whose ack was lost is acked again. Neither is
delivered to the application twice.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Final

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.client.receiving.fetching import unbatched_buffer
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import ReceiveLoop
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.admission import AdmittedMessage, MessageAdmission
from ciphermq.kombu.prefetch import ChannelPrefetch
from ciphermq.kombu.wakeup import Wakeup

_REMEMBERED: Final = 4096
"""Acked messages whose ids are remembered, in case the broker has not got the ack."""

Answer = Callable[[Message], None]
"""How the application settles a message: `Message.ack`, say."""

_Key = tuple[str | None, str]


def _key(message: Message) -> _Key:
    # A sender chooses its ids: without its name, its message could take the place of another's.
    return message.sender, message.id


def _carrier(message: Message) -> bytes:
    """The id of the batch that the broker has it in."""
    return (message.origin.carrier or message.origin).batch_id


class QueueConsumer:
    """A consumer of one queue. Other threads use only `ready`, `failure` and `cancelled`."""

    def __init__(
        self,
        client: Client,
        queue: str,
        admission: MessageAdmission,
        prefetch: ChannelPrefetch,
        wakeup: Wakeup,
        *,
        credit_step: int,
    ) -> None:
        """`queue`: the broker's name."""
        self.ready: deque[AdmittedMessage] = deque()
        """Messages that have arrived, for the application to take."""
        self.failure: Exception | None = None
        """Why no more will arrive."""
        self.credit = 0
        """Messages that the broker may still deliver."""
        self.cancelled = False
        self._wakeup = wakeup
        self._admission = admission
        self._prefetch = prefetch
        self._held: dict[_Key, Message] = {}
        """The latest delivery of each message that is not settled."""
        self._acked: OrderedDict[_Key, None] = OrderedDict()
        # A source gives credit in steps of its first prefetch.
        self._source = client.source(queue, prefetch=credit_step, **admission.client_options)
        self._source.feed.set_prefetch(0)
        self._steps = ReceiveLoop(
            self._source,
            client.arrivals(self._source, limits.PAYLOAD_IN_MEMORY, None),
            unbatched_buffer(queue, client.requests.reply),
            screen=admission.from_senders,
        )
        prefetch.add(self)
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        try:
            while self._held or not self.cancelled:
                if messages := list(iter(self._steps.buffer.next_message, None)):
                    self._receive(messages)
                # A task may take, or wait, longer than the ack timeout: each step renews it.
                elif (step := self._steps.next_step(None, self._source.renewal)) is not None:
                    await step
            await self._steps.close()
        except Exception as error:  # noqa: BLE001 - whatever it is, the application must get it
            self.failure = error
            self._wakeup.set()
        self._prefetch.remove(self)

    def _receive(self, messages: Sequence[Message]) -> None:
        for message in messages:
            key = _key(message)
            if key in self._held:
                former, self._held[key] = self._held[key], message
                if _carrier(former) != _carrier(message):
                    former.ack()  # an Outbox has sent it again, and the broker has both
                else:
                    former.settling.drop(former.bits)
            elif key in self._acked:
                self._receipt(message, rejected=False)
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
        """Settle a message that came from here."""
        self._settle(_key(message), answer)
        self._prefetch.update()

    def _settle(self, key: _Key, answer: Answer) -> None:
        message = self._held.pop(key, None)
        if message is None:
            return
        # First, or the source would give the freed credit to this queue, whichever is next.
        self._source.feed.set_prefetch(self.unacked + self.credit)
        if answer in (Message.ack, Message.reject):  # first, so that an ack can wait for it
            self._receipt(message, rejected=answer is Message.reject)
        answer(message)
        if answer is Message.ack:
            self._acked[key] = None
            if len(self._acked) > _REMEMBERED:
                self._acked.popitem(last=False)
        if self.cancelled:
            self._source.wake()
        if self._prefetch.has_ready:
            self._wakeup.set()  # now the application may have another one

    def _receipt(self, message: Message, *, rejected: bool) -> None:
        """Return a receipt, where an Inbox stands between the message and its effect."""
        note = self._source.on_settled
        if message.origin.receipts and note is not None and celery_hooks.has_transactional_tasks():
            note(message.origin, 1 << message.index, rejected)

    # --- prefetch.LimitedConsumer ---------------------------------------------------------------

    @property
    def unacked(self) -> int:
        """Messages that have arrived and are not settled."""
        return len(self._held)

    def grant(self, credit: int) -> None:
        """Let the broker deliver `credit` more messages."""
        if credit > self.credit:
            self.credit = credit
            self._source.feed.set_prefetch(self.unacked + credit)

    def requeue_newest(self) -> bool:
        """Requeue a message that the application has not taken; False if there is none."""
        try:
            message = self.ready.pop().message
        except IndexError:
            return False
        self._settle(_key(message), Message.release)
        return True

    # --- end ------------------------------------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether it is cancelled, and all its messages are settled."""
        return self._task.done() and self.failure is None

    async def cancel(self) -> None:
        """Receive no more. Messages that the application has taken can still be settled."""
        if self.cancelled:
            return
        self.cancelled = True
        # The broker first: it would deliver the requeued messages here again.
        await self._source.end()
        while self.requeue_newest():
            pass
        self._prefetch.update()
        self._source.wake()
        self._wakeup.set()

    async def close(self) -> None:
        """Requeue all unsettled messages, and wait until the broker has received the acks."""
        await self.cancel()
        for key in list(self._held):
            self._settle(key, Message.release)
        await self._task
        if self.failure is not None:
            await self._steps.close()

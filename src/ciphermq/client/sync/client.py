"""The client without ``async``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from ciphermq import limits
from ciphermq.client import client as connection
from ciphermq.client import connecting
from ciphermq.client.identity.identity import Identity
from ciphermq.client.receiving.acceptance import Routes, Senders
from ciphermq.client.receiving.fetching import messages_of
from ciphermq.client.receiving.inbox import Inbox
from ciphermq.client.receiving.messages import Message
from ciphermq.client.sending.bulk import Progress
from ciphermq.client.sending.outbox import Outbox
from ciphermq.client.sync.administration import BlockingAdministration
from ciphermq.client.sync.groups import Groups
from ciphermq.client.sync.loop import Loop, called, result_of, running_loop
from ciphermq.client.sync.receiver import Receiver, elsewhere
from ciphermq.client.sync.sender import Relay, Sender
from ciphermq.errors import UsageError
from ciphermq.key_records import VerifiedRecord
from ciphermq.model.message import Payload
from ciphermq.quantities import Seconds
from ciphermq.v1.client.sync_peers import V1Peers


class Client(BlockingAdministration):
    """See `ciphermq.client.client.Client`. Made by `connect`.

    It is closed when the program has dropped it and all that it has made."""

    def __init__(self, loop: Loop, client: connection.Client) -> None:
        self._loop = loop
        self._client = client
        self._receivers: list[Receiver] = []
        self._closed = False
        loop.when_dropped(client.close)

    @property
    def name(self) -> str:
        """This client's id, and the name of its inbox queue."""
        return self._client.name

    @property
    def identity(self) -> Identity:
        """The identity in use."""
        return self._client.identity

    @property
    def url(self) -> str:
        """The broker's address."""
        return self._client.url

    @property
    def connected(self) -> bool:
        """Whether the connection is up at this moment."""
        return self._client.connected

    # --- messages -------------------------------------------------------------------------------

    def sender(self, to: str | Iterable[str], **options: Any) -> Sender:
        """A sender of messages that only the clients `to` can open; `options` as those of
        `ciphermq.client.client.Client.sender`."""
        sender = self._loop.run(called(self._client.sender, to, **options))
        return Sender(self._loop, sender)

    @property
    def v1(self) -> V1Peers:
        """Access to clients of CipherMQ 1.x."""
        return V1Peers(self._loop, self._client.v1)

    onex = v1
    """An alias, from the first release."""

    @property
    def groups(self) -> Groups:
        """Names that messages are sealed for, and whose members share a queue."""
        return Groups(self._loop, self._client.groups)

    def receiver(
        self,
        queue: str | None = None,
        *,
        inbox: Inbox | None = None,
        prefetch: int = limits.DEFAULT_PREFETCH,
        limit: int | None = None,
        timeout: Seconds | None = None,
        name: str | None = None,
        max_payload: int = limits.PAYLOAD_IN_MEMORY,
        directory: str | Path | None = None,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> Receiver:
        """A receiver of the messages in `queue`, by default this client's own inbox queue; see
        `ciphermq.client.client.Client.receiver`. `inbox` is used in this thread."""
        if prefetch < 1 or (limit is not None and limit < 1):
            raise UsageError("prefetch and limit are 1 or more")
        source = self._loop.run(
            called(
                self._client.source,
                queue,
                prefetch=min(prefetch, limits.MAX_CREDIT if limit is None else limit),
                name=name,
                senders=senders,
                routes=routes,
                max_size=max_size,
            )
        )
        receiver = Receiver(
            self._loop,
            source,
            self.name if queue is None else queue,
            inbox=inbox,
            limit=limit,
            timeout=timeout,
            answer=self._answer,
            arrivals=self._client.arrivals(source, max_payload, directory),
        )
        self._receivers = [each for each in self._receivers if not each.closed] + [receiver]
        return receiver

    def fetch(
        self,
        queue: str | None = None,
        messages: int = 1,
        *,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> list[Message]:
        """The oldest messages in `queue`, in whole batches; see
        `ciphermq.client.client.Client.fetch`."""
        arrivals = self._loop.run(
            self._client.fetch_opened(
                queue, messages, senders=senders, routes=routes, max_size=max_size
            )
        )
        return messages_of(
            [elsewhere(arrival, self._loop.call) for arrival in arrivals], self._answer
        )

    def relay(
        self, outbox: Outbox, *, patient: bool = True, progress: Progress | None = None
    ) -> Relay:
        """A relay that sends what is in `outbox` while its ``with`` block runs. The client's own
        thread calls `progress`."""
        relay = self._loop.run(
            called(self._client.relay, outbox, patient=patient, progress=progress)
        )
        return Relay(self._loop, relay)

    def drain(
        self, outbox: Outbox, *, limit: Seconds | None = None, progress: Progress | None = None
    ) -> int:
        """Send everything in `outbox`, wait until it is confirmed, and return the number of
        messages."""
        with self.relay(outbox, patient=False, progress=progress) as relay:
            relay.drained(limit)
            return relay.confirmed

    # --- requests and replies -------------------------------------------------------------------

    def request(
        self,
        to: str,
        payload: Payload,
        *,
        timeout: Seconds = limits.REPLY_TIMEOUT,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> Message:
        """Send a message to the client `to`, and wait for its reply; `WaitTimeout` after `timeout`
        seconds. See `ciphermq.client.client.Client.request`."""
        return self._loop.run(
            self._client.request(
                to, payload, timeout=timeout, headers=headers, content_type=content_type
            )
        )

    def _answer(self, *reply: Any) -> str | None:
        """Sends the reply of `Message.reply`, and waits for it."""
        return self._loop.run(self._client.requests.reply(*reply))

    # --- keys -----------------------------------------------------------------------------------

    def register_key(self) -> bytes:
        """Register this client's key record, and return it. This also creates its inbox queue."""
        return self._loop.run(self._client.register_key())

    def rotate_key(self) -> bytes:
        """Start to use a new sealing key, register it, and return its key record."""
        return self._loop.run(self._client.rotate_key())

    def key_record(self, client: str) -> VerifiedRecord:
        """The key record of `client`, verified and remembered."""
        return self._loop.run(self._client.key_record(client))

    # --- subscriptions --------------------------------------------------------------------------

    def subscribe(
        self, exchange: str, routing_key: str = "", *, queue: str | None = None, **options: Any
    ) -> Receiver:
        """`bind` this client's inbox queue, or another `queue` of this client, to `exchange`, and
        return a receiver of it with the `options` of `receiver`. The subscription lasts until
        `unsubscribe`; see `ciphermq.client.client.Client.subscribe`."""
        receiver = self.receiver(queue, **options)
        self._loop.run(self._client.bind_source(receiver.source, exchange, routing_key))
        return receiver

    def unsubscribe(
        self, exchange: str, routing_key: str = "", *, queue: str | None = None
    ) -> None:
        """The reverse of `subscribe`, with the same arguments; messages in the queue stay there."""
        self._loop.run(self._client.unsubscribe(exchange, routing_key, queue=queue))

    # --- end --------------------------------------------------------------------------------------

    def close(self, error: BaseException | None = None) -> None:
        """Close the client and end its thread.

        Does nothing in a forked child: the connection is its parent's.
        """
        if self._closed or self._loop.over or not self._loop.closing():
            return
        self._closed = True
        if self._loop.inside:
            self._loop.stop_after(self._client.close(error))
            return
        # If one fails to close, the others are still closed. Last in, first out.
        with ExitStack() as stack:
            stack.callback(self._loop.stop)
            stack.callback(lambda: self._loop.run(self._client.close(error)))
            for receiver in self._receivers:
                stack.callback(receiver.close, error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self.close(error)


def connect(
    url: str | None = None,
    *,
    identity: Identity | str | Path | None = None,
    **options: Any,
) -> Client:
    """Connect to the broker at `url` as `identity`; `options` as those of
    `ciphermq.client.connecting.connect`. Close the client, or use it in ``with``."""
    loop = running_loop()
    try:
        opening = connecting.connect(url, identity=identity, **options)
        return Client(loop, loop.run(result_of(opening)))
    except BaseException:
        loop.stop()
        raise

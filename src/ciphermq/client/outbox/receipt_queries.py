"""Asks receivers whether the rejected messages that hold their keys are done by now.

The "done" of a redrive can be lost like any receipt, and then the key would wait for ever. Sending
the message again would get another receipt, but before the redrive each copy is a dead letter. So a
query has only the ids: it is a batch whose messages are all skipped. A receiver returns "done" for
those that its Inbox has. Queries are repeated, so none is stored or retried.

Withholding the ack until the receipt is confirmed is no alternative. A receiver can't tell a
redrive from a first delivery, and a broker whose full disk refuses receipts needs the acks.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.revoked_readers import RevokedReaders
from ciphermq.client.sending.publisher import OrderedPublisher, PublishStream
from ciphermq.client.sending.sealing import Route, Sealer
from ciphermq.errors import CipherMQError
from ciphermq.protocol.body import Body
from ciphermq.protocol.numbering import Numbering, Run, new_stream

RECEIPT_QUERIES: Final = 16  # limit
"""Rejected messages that hold their keys which a relay asks one destination about, in each
`resend_after`. Each counts as a message in the queue of a receiver that is down."""

_log = get_logger("client")


class ReceiptQueries:
    """The queries of one active relay."""

    def __init__(
        self,
        publisher: OrderedPublisher,
        sealer: Sealer,
        readers: RevokedReaders,
        token: str,
        interval: float,
    ) -> None:
        """`token` names the queue for receipts. `interval`: seconds between a route's queries."""
        self._publisher = publisher
        self._sealer = sealer
        self._readers = readers
        self._token = token
        self._interval = interval
        self._loop = asyncio.get_running_loop()
        self._due_at = self._loop.time() + interval
        self._stream_id = b""
        self._streams: defaultdict[int, PublishStream] = defaultdict(lambda: PublishStream(1))
        self._last_asked: dict[int, bytes] = {}

    @property
    def is_due(self) -> bool:
        """Whether it is time for `send`."""
        return self._loop.time() >= self._due_at

    async def send(self, holding: Mapping[int, list[bytes]], routes: Mapping[int, Route]) -> None:
        """Ask about the next few ids of each route, round-robin. `holding` has them sorted."""
        for number, bases in holding.items():
            if number not in routes or self._streams[number].unconfirmed:
                continue
            start = bisect_right(bases, self._last_asked.get(number, b""))
            asked = (bases[start:] + bases[:start])[:RECEIPT_QUERIES]
            self._last_asked[number] = asked[-1]
            try:
                query = await self._seal(routes[number], asked)
            except CipherMQError as error:
                _log_failure(error)
                continue
            self._publisher.send(
                self._streams[number], query, _log_failure, timeout=self._interval, what="the query"
            )
        self._due_at = self._loop.time() + self._interval

    async def _seal(self, route: Route, bases: list[bytes]) -> bytes:
        self._stream_id = self._stream_id or new_stream(now_ms())
        runs = tuple(Run(base, count=1, skip=1) for base in bases)
        numbering = Numbering(self._stream_id, runs, receipts=self._token, again=True)
        body = Body.of_payloads([b""] * len(runs), now_ms())
        keys = await self._readers.keys(route)
        return (await self._sealer.seal(body, route, keys, numbering=numbering)).data


def _log_failure(error: BaseException | None) -> None:
    if error is not None:
        _log.info("a query for receipts has failed, and is repeated later", reason=str(error))

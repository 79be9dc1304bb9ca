"""The `ciphermq` command, with a line in a server's log for each step of each batch.

A server logs nothing for a batch, since that would slow it down. The run of faults starts its
servers by this module, so that `inquiry` can tell how far a missing message came.
"""

from __future__ import annotations

import runpy
import time
from typing import Any

from aiormq import Channel
from aiormq.abc import DeliveredMessage

from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches
from ciphermq.cluster.engine.nodes.node_connection import NodeConnection
from ciphermq.cluster.engine.reading.reader import QueueReader
from cluster.faults.steps import Step


def _record(batch: str, what: str) -> None:
    print(Step(time.time(), batch, what).line(), flush=True)


def _node(channel: Any) -> str:
    url = channel.connection.url
    return f"<{url.host}:{url.port}>"


def _record_publishes() -> None:
    publish = NodeConnection.publish

    def recorded(
        self: NodeConnection, channel: Channel, body: Any, properties: Any, *way: str
    ) -> Any:
        answer = publish(self, channel, body, properties, *way)
        if (state := messages.read(properties)) is not None:
            node = _node(channel)

            def answered(_: object) -> None:
                error = "cancelled" if answer.cancelled() else answer.exception()
                what = f"not confirmed by {node}: {error!r}" if error else f"confirmed by {node}"
                _record(state.id, what)

            _record(state.id, f"published to {way[-1]!r} at {node}")
            answer.add_done_callback(answered)
        return answer

    NodeConnection.publish = recorded  # type: ignore[method-assign, assignment]


def _record_readers() -> None:
    identify, ack, lost = QueueReader.identify, QueueReader.ack, QueueReader._lost

    def identified(self: QueueReader, message: DeliveredMessage, batch: str, sender: str) -> None:
        again = " again" if message.redelivered else ""
        tags = f"consumer {message.consumer_tag}, tag {message.delivery_tag}"
        _record(batch, f"delivered{again} by {_node(message.channel)} ({tags})")
        identify(self, message, batch, sender)

    def acked(self: QueueReader, tag: int) -> None:
        if tag in self._unacked:
            _record(self._unacked[tag][0], f"acknowledged to {_node(self.channel)} (tag {tag})")
        ack(self, tag)

    def was_lost(self: QueueReader, channel: Channel) -> None:
        if channel is self.channel:
            for batch, _ in self._unacked.values():
                _record(batch, f"unacknowledged when the channel to {_node(channel)} was lost")
        lost(self, channel)

    QueueReader.identify = identified  # type: ignore[method-assign]
    QueueReader.ack = acked  # type: ignore[method-assign]
    QueueReader._lost = was_lost  # type: ignore[method-assign]


def _record_clients() -> None:
    emit = DeliveredBatches.emit
    words = {
        "published": "confirmed to the sender",
        "delivered": "delivered to the receiver",
        "acked": "acknowledged by the receiver",
        "dead": "dead-lettered",
    }

    def emitted(self: DeliveredBatches, event: str, batch_id: bytes, messages: int) -> None:
        _record(batch_id.hex(), f"{words[event]} (messages: {messages})")
        emit(self, event, batch_id, messages)

    DeliveredBatches.emit = emitted  # type: ignore[method-assign]


if __name__ == "__main__":
    _record_publishes()
    _record_readers()
    _record_clients()
    runpy.run_module("ciphermq", run_name="__main__")

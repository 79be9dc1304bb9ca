"""The methods that a broker may send on an open connection, and the exact length of each.

Some client libraries read a method's fields from the socket and ignore the length in its frame. If
a frame has extra bytes after the method's fields, such a library reads them as further frames,
which the proxy has never checked. A broker could smuggle in an unsealed message in that way. If a
frame is too short, the library misreads every frame that follows. So a method passes only if its
fields fill its frame exactly.
"""

from __future__ import annotations

from typing import Final

from ciphermq.errors import AmqpFault
from ciphermq.proxy.amqp.frames import CLASS_CONNECTION, FRAME_ERROR

_SHORT: Final = -1
_LONG: Final = -4
"""In `_FIELDS`, a negative number stands for a string, and gives the size of its length prefix. A
positive number is a fixed size in bytes.
"""

_FIELDS: Final[dict[tuple[int, int], tuple[int, ...]]] = {
    (10, 50): (2, _SHORT, 4),  # connection.close
    (10, 51): (),  # connection.close-ok
    (10, 60): (_SHORT,),  # connection.blocked
    (10, 61): (),  # connection.unblocked
    (10, 71): (),  # connection.update-secret-ok
    (20, 11): (_LONG,),  # channel.open-ok
    (20, 20): (1,),  # channel.flow
    (20, 21): (1,),  # channel.flow-ok
    (20, 40): (2, _SHORT, 4),  # channel.close
    (20, 41): (),  # channel.close-ok
    (30, 11): (2,),  # access.request-ok, of AMQP 0-8, which RabbitMQ still answers
    (40, 11): (),  # exchange.declare-ok
    (40, 21): (),  # exchange.delete-ok
    (40, 31): (),  # exchange.bind-ok
    (40, 51): (),  # exchange.unbind-ok
    (50, 11): (_SHORT, 8),  # queue.declare-ok
    (50, 21): (),  # queue.bind-ok
    (50, 31): (4,),  # queue.purge-ok
    (50, 41): (4,),  # queue.delete-ok
    (50, 51): (),  # queue.unbind-ok
    (60, 11): (),  # basic.qos-ok
    (60, 21): (_SHORT,),  # basic.consume-ok
    (60, 30): (_SHORT, 1),  # basic.cancel
    (60, 31): (_SHORT,),  # basic.cancel-ok
    (60, 50): (2, _SHORT, _SHORT, _SHORT),  # basic.return
    (60, 60): (_SHORT, 9, _SHORT, _SHORT),  # basic.deliver
    (60, 71): (9, _SHORT, _SHORT, 4),  # basic.get-ok
    (60, 72): (_SHORT,),  # basic.get-empty
    (60, 80): (9,),  # basic.ack
    (60, 111): (),  # basic.recover-ok
    (60, 120): (9,),  # basic.nack
    (60, 201): (4,),  # basic.credit-ok, of RabbitMQ 3
    (60, 202): (_SHORT, 4),  # basic.credit-drained, of RabbitMQ 3
    (85, 11): (),  # confirm.select-ok
    (90, 11): (),  # tx.select-ok
    (90, 21): (),  # tx.commit-ok
    (90, 31): (),  # tx.rollback-ok
}
_BY_NAME: Final = {bytes((0, of, 0, method)): sizes for (of, method), sizes in _FIELDS.items()}


def check(channel: int, payload: bytes) -> None:
    """Raise `AmqpFault` unless `payload` is exactly one method that a broker sends on `channel`."""
    sizes = _BY_NAME.get(payload[:4])
    if sizes is None or (payload[1] == CLASS_CONNECTION) != (channel == 0):
        raise _fault(payload, f"is not one that a broker sends on channel {channel}")
    at = 4
    for size in sizes:
        at += size if size > 0 else int.from_bytes(payload[at : at - size], "big") - size
    if at != len(payload):
        raise _fault(payload, "does not have the length of its frame")


def _fault(payload: bytes, what: str) -> AmqpFault:
    of, method = int.from_bytes(payload[:2], "big"), int.from_bytes(payload[2:4], "big")
    return AmqpFault(FRAME_ERROR, f"FRAME_ERROR - method {of}.{method} {what}")

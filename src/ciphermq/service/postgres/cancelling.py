"""Cancels the statement, or closes the connection, of a call that has timed out."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import (
    contextmanager,
    nullcontext,
    suppress,
)
from typing import Final

from ciphermq._common.process.threads import in_background
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.service.borrowed import BorrowedConnection
from ciphermq.service.database import cancellable
from ciphermq.transport import sockets

_CANCELLATION: Final = 0.25
"""Seconds that a cancelled task gets to cancel its statement and roll back, before its connection
is closed.
"""


@contextmanager
def disconnecting(call: HandlerCall, borrowed: BorrowedConnection) -> Iterator[None]:
    """Close the connection of a shared transaction if its call times out during the block.

    Otherwise the hung transaction would keep the Inbox rows of all its messages locked. Retries of
    the other messages would wait for those locks, and time out too.
    """
    descriptor = borrowed.descriptor()
    # Duplicate the socket, because the driver may close its descriptor at any time, and the number
    # may be reused.
    own = None if descriptor is None else sockets.duplicate(descriptor)

    def disconnect() -> None:
        if own is not None:
            with suppress(OSError):  # the block has ended and closed the socket
                own.shutdown(socket.SHUT_RDWR)

    def after_cancellation() -> None:
        asyncio.get_running_loop().call_later(_CANCELLATION, disconnect)

    cancel = after_cancellation if borrowed.is_async else canceller(borrowed, disconnect)
    with own or nullcontext(), cancellable(call, cancel):
        yield


def canceller(
    borrowed: BorrowedConnection, then: Callable[[], None] = lambda: None
) -> Callable[[], None]:
    """Return a function that cancels the statement which is running on a blocking connection, and
    then calls `then`. Any thread may call that function, and it doesn't block.
    """
    raw = borrowed.raw()
    request = getattr(raw, "cancel_safe", None) or getattr(raw, "cancel", None)

    def send() -> None:
        try:
            if request is not None:
                request()
        finally:
            then()

    def cancel() -> None:
        # Discard the connection, or a late cancel request could hit the next message's statement.
        borrowed.must_discard = True
        in_background(send)

    return cancel

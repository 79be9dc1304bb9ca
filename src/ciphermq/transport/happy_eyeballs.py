"""The rule for a host name with several addresses: a silent address leaves time for the others.

A machine that is switched off, or a firewall that drops packets, makes a connection attempt hang
for minutes. So the next address is tried after a short delay, while the earlier attempts go on.
RFC 8305 calls this Happy Eyeballs.

asyncio has the same rule in `create_connection(happy_eyeballs_delay=…)`. We can't use it, because
uvloop lacks that argument, and because most of our callers need the socket, not a transport.

Three libraries dial by themselves, and need no help. httpx follows the same rule. psycopg and
`http.client` give each address a whole timeout of its own.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

NEXT_ADDRESS_DELAY: Final = 0.25  # limit
"""How long one address of a host name may be silent before the next address is tried as well."""


_UNUSABLE_HERE: Final = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
"""The errors for an address that this machine can't use, such as an IPv6 address without IPv6."""


def is_unusable_address(error: object) -> bool:
    """Return whether `error` says only that this machine can't use an address."""
    return getattr(error, "errno", None) in _UNUSABLE_HERE


def telling_error(errors: Sequence[BaseException]) -> BaseException:
    """Return the error to report when each of a name's addresses has failed.

    That is the last error which says something about the server. The addresses that this machine
    can't use are tried last, and their errors would hide that the server has refused a connection.
    """
    telling = [each for each in errors if not is_unusable_address(each)]
    return (telling or errors)[-1]


async def first_connected[T](
    attempts: Sequence[Callable[[], Coroutine[Any, Any, T]]],
    close: Callable[[T], object],
    *,
    delay: float = NEXT_ADDRESS_DELAY,
) -> T:
    """Return the connection of the first attempt that succeeds, and cancel the other attempts.

    Each attempt begins `delay` seconds after the one before it, or as soon as an attempt fails.
    `close` gets any further connection that was made. If all attempts fail, their `telling_error`
    is raised, so `attempts` must not be empty.
    """
    if len(attempts) == 1:
        return await attempts[0]()
    untried = deque(attempts)
    started: list[asyncio.Task[T]] = []
    running: set[asyncio.Task[T]] = set()
    winner: asyncio.Task[T] | None = None
    try:
        while winner is None and (untried or running):
            if untried:
                started.append(asyncio.create_task(untried.popleft()(), name="ciphermq connect"))
                running.add(started[-1])
            _, running = await asyncio.wait(
                running, timeout=delay if untried else None, return_when=asyncio.FIRST_COMPLETED
            )
            winner = next(filter(_has_connected, started), None)
        if winner is None:
            raise telling_error([error for task in started if (error := task.exception())])
        return winner.result()
    finally:
        for task in started:
            if task is not winner:
                task.cancel()
                task.add_done_callback(partial(_close_surplus, close))


def _has_connected(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _close_surplus[T](close: Callable[[T], object], task: asyncio.Task[T]) -> None:
    if _has_connected(task):
        close(task.result())

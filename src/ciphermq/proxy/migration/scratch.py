"""A temporary virtual host, in which a move tests what the target broker accepts."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from ciphermq.errors import CipherMQError, ConnectFailed, MoveError
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.definitions import Json
from ciphermq.proxy.migration.moved_queue import temporary_name

_PREFIX: Final = "ciphermq.trial."
NO_QUEUE: Final = _PREFIX.encode()
"""A routing key that matches no queue."""


@contextlib.asynccontextmanager
async def scratch(broker: MoveEnd, vhost: str, like: Json) -> AsyncIterator[str]:
    """Create a scratch virtual host with the settings of `like`, and delete it afterwards."""
    name = temporary_name(_PREFIX, vhost)
    # An earlier run that was killed may have left the scratch vhost behind, so delete it first.
    await broker.api.ask("DELETE", "vhosts", name)
    await broker.api.make_vhost(name, like)
    failure = ""
    try:
        await broker.grant_access(name)
        yield name
    except CipherMQError as error:
        failure = f"{error}. "
        raise
    finally:
        try:
            await broker.api.ask("DELETE", "vhosts", name)
        except (ConnectFailed, MoveError) as error:
            # This error replaces the one that may have ended the trial, so it must tell of both.
            raise type(error)(
                f"{failure}Left behind: vhost {name!r} at {broker}: {error}"
            ) from error

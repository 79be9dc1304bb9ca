"""Tells the broker what needs a person at this client, since a client has no metrics of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from ciphermq._common import key_service
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2 import frames


class ClientAlerts:
    """The active ones of `frames.CLIENT_ALERTS`. `current` gives the connection, if any."""

    def __init__(self, current: Callable[[], BrokerConnection | None]) -> None:
        self._current = current
        self._active: dict[str, bool] = {}
        self._reported: tuple[BrokerConnection | None, list[str]] = None, []

    async def set(self, name: str, *, active: bool) -> None:
        """Raise or end an alert. If the broker can't be told now, a later call or connection does
        that."""
        self._active[name] = active
        if (connection := self._current()) is not None:
            await self.report(connection)

    async def report(self, connection: BrokerConnection) -> None:
        """Send the alerts, unless `connection` has them. Raises nothing."""
        names = [name for name, active in self._active.items() if active]
        last, known = self._reported
        if connection.hello.takes_alerts and names != (known if last is connection else []):
            with suppress(CipherMQError):
                await connection.request(frames.Alerts, names=names)
                self._reported = connection, names


def key_service_checks(
    alerts: ClientAlerts, used: Mapping[str, str]
) -> list[Callable[[], Awaitable[None]]]:
    """The hourly check of the commands that were `used` for the identity, and of that for
    PostgreSQL's password. The list is empty if there is no command."""
    commands = {**used, **key_service.command_in(key_service.POSTGRES_PASSWORD_COMMAND)}
    if not commands:
        return []
    from ciphermq._common.key_service_watch import KeyServiceWatch

    watch = KeyServiceWatch(commands)

    async def check() -> None:
        if watch.is_due:  # with short certificates, the other checks come every few minutes
            await alerts.set("key_service", active=not await watch.check())

    return [check]

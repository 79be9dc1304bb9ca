"""Sends the client's operational alerts to the broker, since a client has no metrics endpoint."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from ciphermq._common import key_service
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2 import frames


class ClientAlerts:
    """The alerts that are active at one client, by their names in `frames.CLIENT_ALERTS`.

    `current` returns the client's connection, or None while it has none.
    """

    def __init__(self, current: Callable[[], BrokerConnection | None]) -> None:
        self._current = current
        self._active: dict[str, bool] = {}
        self._reported: tuple[BrokerConnection | None, list[str]] = None, []

    async def set(self, name: str, *, active: bool) -> None:
        """Raise or clear an alert.

        If the broker can't be reached now, a later call or the next connection reports the change.
        """
        self._active[name] = active
        if (connection := self._current()) is not None:
            await self.report(connection)

    async def report(self, connection: BrokerConnection) -> None:
        """Send the active alerts, unless they were already sent on `connection`. Never raises."""
        names = [name for name, active in self._active.items() if active]
        last, known = self._reported
        if names != (known if last is connection else []):
            with suppress(CipherMQError):
                await connection.request(frames.Alerts, names=names)
                self._reported = connection, names


def key_service_checks(
    alerts: ClientAlerts, used: Mapping[str, str]
) -> list[Callable[[], Awaitable[None]]]:
    """Return a list with the hourly check that the commands which fetch secrets still work.

    The check covers the commands that were `used` to open the identity, and the command for
    PostgreSQL's password. The list is empty if there is no such command.
    """
    commands = {**used, **key_service.command_in(key_service.POSTGRES_PASSWORD_COMMAND)}
    if not commands:
        return []
    from ciphermq._common.key_service_watch import KeyServiceWatch

    watch = KeyServiceWatch(commands)

    async def check() -> None:
        if watch.is_due:
            # With short-lived certificates, the hourly jobs run every few minutes. `is_due` keeps
            # the commands that fetch secrets from running that often.
            await alerts.set("key_service", active=not await watch.check())

    return [check]

"""Checks regularly that a service can use the hardware token that holds its keys.

Without the token, a service still consumes from its queues, but can't decrypt any message. Other
replicas may take all messages meanwhile, so only a regular check shows that the token has gone or
is back.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common.process.threads import in_daemon_thread
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.client import Client
from ciphermq.errors import TokenAway, TokenError

_CHECK_INTERVAL: Final = 2.0
"""Seconds between checks. A check uses no private key, so nobody has to touch the token."""

_log = get_logger("client.token")


class TokenWatch:
    """Tracks whether the hardware token that holds a service's private keys can be used."""

    def __init__(self, client: Client) -> None:
        self._identity = client.identity
        self._unsealer = client._unsealer  # noqa: SLF001
        self._failure = ""
        self._is_checked = False

    def why_unusable(self) -> str | None:
        """Return why the token can't be used, or None if it can. Any thread may ask."""
        if not self._is_checked:
            return "the service has not checked its hardware token yet"
        # A token can pass the check, and still fail each time that it must open a message.
        if reason := self._failure or self._unsealer.recent_token_failure():
            return f"the service can't use its hardware token: {reason}"
        return None

    async def run(self) -> None:
        """Check the token until cancelled, and warn while it can't be used."""
        outage = OutageLog(_log, "the service can use its hardware token again")
        while True:
            try:
                await in_daemon_thread(self._identity.check_token)
            except (TokenAway, TokenError) as error:
                self._failure = str(error)
            else:
                self._failure = ""
            self._is_checked = True
            if reason := self.why_unusable():
                outage.warning("the service is not ready", reason=reason)
            else:
                outage.end()
            await asyncio.sleep(_CHECK_INTERVAL)

"""A client goes on sending after its certificate is revoked."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from ciphermq._common import disk
from ciphermq._common.clock import now_ms
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from simulation.applications import Application, idle
from simulation.checkers import a_confirmed_message_is_not_lost
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.promises import breach_of, excuse, with_an_honest_broker
from simulation.senders import SendingApplication

REVOKED: Final = "frank"
_GRACE: Final = 1.0
"""Seconds until the broker must have shut the revoked client out."""
_REFUSED: Final = excuse(a_confirmed_message_is_not_lost, "SECURITY.md", "revoked")


@dataclass
class ShutOut:
    """When the broker has had time to notice the revocation."""

    begun: bool = False
    later: list[int] = field(default_factory=list)
    """The numbers of the revoked client's messages since."""


class Revocation(Feature):
    def identities(self) -> Iterable[str]:
        return (REVOKED,)

    def server_settings(self) -> dict[str, dict[str, object]]:
        return {"tls": {"reload_seconds": 0.25}}

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        options["senders"].append(REVOKED)

    def programs(self) -> Iterable[Application]:
        return (RevokedSender(self.world, REVOKED),)

    async def operate(self) -> None:
        """Revoke the certificate, and give the new CRL to the broker only."""
        world, deployment = self.world, self.world.deployment
        await asyncio.sleep(self.choices.uniform(0, world.plan.seconds / 3))
        issued = deployment.authority.issued_to(REVOKED)
        serials = [each.certificate.serial_number for each in issued]
        deployment.authority.issue_crl(now_ms=now_ms(), revoke=serials)
        crl = (deployment.ca_dir / REVOCATION_LIST).read_bytes()
        target = deployment.server_dir / REVOCATION_LIST
        disk.write_file(target, crl, mode=disk.PUBLIC, replace=True)
        world.happened("revoked a certificate", REVOKED)
        await asyncio.sleep(_GRACE)
        world.ledger.record(ShutOut).begun = True


class RevokedSender(SendingApplication):
    """Goes on sending after its certificate is revoked."""

    def unfinished(self) -> str | None:
        return None

    async def work(self) -> None:
        if not self.world.busy:
            await idle()
        to, shut_out = self.world.plan.receivers[:1], self.world.ledger.record(ShutOut)
        async with self.connected() as client:
            sender = client.sender(to)
            while self.world.busy:
                sent = self.new(to, None)
                sent.excuse(_REFUSED)  # by a receiver that has the CRL, earlier messages too
                if shut_out.begun:
                    shut_out.later.append(sent.number)
                await self.post(sender, sent)
                await self.pause()


@with_an_honest_broker
def a_revoked_client_is_shut_out(ledger: Ledger) -> Iterator[str]:
    """The broker ends its connections within seconds, and takes no new ones."""
    for number in ledger.record(ShutOut).later:
        if number in ledger.batch_ids:
            yield f"{ledger.sent[number]} was confirmed after its sender's revocation"


@breach_of(a_revoked_client_is_shut_out)
def _confirmed_after_revocation(ledger: Ledger) -> None:
    ledger.record(ShutOut).later.append(0)
    ledger.batch_ids[0] = bytes(16)

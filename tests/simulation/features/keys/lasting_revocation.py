"""A stolen key is revoked, often by a CA that has forgotten its renewal. Then the broker loses its
data, the operator is asked to certify the key again, and the thief keeps connecting."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from cryptography import x509

from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.crypto.pki import revoke
from ciphermq.errors import AuthorityError, CipherMQError
from ciphermq.identity import files
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._ca import CaOperator
from simulation.features.helpers._store_loss import lose_store
from simulation.ledger import Ledger
from simulation.plan import Plan
from simulation.promises import breach_of, with_an_honest_broker

_THIEF: Final = "thief"


@dataclass
class RevokedKeyUses:
    """What the stolen key has achieved after its revocation."""

    uses: list[str] = field(default_factory=list)


class LastingRevocation(Feature):
    share = 0.02
    broker = "honest"
    only_with = ()

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return replace(plan, senders=(), receivers=())

    def identities(self) -> Iterable[str]:
        return (_THIEF,)

    def programs(self) -> Iterable[Application]:
        """The operator runs the clients, but a plan's faults of clients need a program to hit."""
        return (Application(self.world, "idle"),)

    def prepare(self) -> None:
        self.world.broker.reads_access_rules = True  # the CRL's copy is beside the configuration
        self._uses = self.world.ledger.record(RevokedKeyUses).uses
        self._ca = CaOperator(self.world)
        self._ca.enrol([_THIEF], crl_days=60)

    def connect_options(self, application: Application, options: dict[str, Any]) -> None:
        options["wait"] = 1

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        self._server = server

    async def operate(self) -> None:
        world, deployment = self.world, self.world.deployment
        backup = shutil.copytree(deployment.ca_dir, world.directory / "ca-backup")
        first = files.read_certificate(deployment.identity(_THIEF))
        for machine in (world.operator.machine, *(one.machine for one in world.programs.values())):
            machine.slept += 21 * DAY
        while files.read_certificate(deployment.identity(_THIEF)) == first:
            await self._connects()
            await self._ca.run_timer()
        if self.choices.random() < 0.7:
            world.happened("restored the CA")
            shutil.rmtree(deployment.ca_dir)
            shutil.copytree(backup, deployment.ca_dir)
        reason = self.choices.choice(
            (x509.ReasonFlags.key_compromise, x509.ReasonFlags.unspecified)
        )
        authority = deployment.authority
        revoke.revoke(authority, revoke.find(authority, [_THIEF]), reason, now_ms())
        while (await self._ca.run_timer()).failures:
            await asyncio.sleep(0.1)
        for _ in range(4):
            await self._try_key()
            if self.chance(0.4) and world.broker.engine is not None:
                lose_store(world, self._server, with_list=True)

    async def conclude(self) -> None:
        await self._try_key()

    async def _try_key(self) -> None:
        if await self._connects():
            self._uses.append("connects")
        deployment = self.world.deployment
        key: Any = files.read_certificate(deployment.identity(_THIEF)).public_key()
        with suppress(AuthorityError):
            if name := self.choices.choice((_THIEF, "another", None)):
                deployment.authority.issue_client(name, key, now_ms=now_ms(), replace=True)
            else:
                deployment.authority.issue_server(["localhost"], key, now_ms=now_ms())
            self._uses.append(f"is certified for {name or 'a server'}")

    async def _connects(self) -> bool:
        await asyncio.sleep(self.world.plan.seconds / 8)
        with suppress(CipherMQError):
            async with Application(self.world, _THIEF).connected():
                return True
        return False


@with_an_honest_broker
def what_was_revoked_stays_revoked(ledger: Ledger) -> Iterator[str]:
    """A revocation holds from the first run of `ca renew` that reaches the broker."""
    for use in ledger.record(RevokedKeyUses).uses:
        yield f"a revoked key {use}"


@breach_of(what_was_revoked_stays_revoked)
def _connected(ledger: Ledger) -> None:
    ledger.record(RevokedKeyUses).uses.append("connects")

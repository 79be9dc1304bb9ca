"""Identities are read-only mounts, which the operator swaps; restarts may lose their state."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import ciphermq
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.identity.directory import IdentityDirectory
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._ca import CaOperator
from simulation.ledger import Ledger
from simulation.promises import breach_of, with_an_honest_broker
from simulation.world import World
from support.machine.mounts import DATA, project, secret_of


@dataclass
class MountsAtTheEnd:
    """What is wrong once everything has drained."""

    stale: list[str] = field(default_factory=list)
    written: list[str] = field(default_factory=list)


class Mounts(Feature):
    share = 0.05
    broker = "honest"
    only_with = (
        *("at-least-once", "bulk", "cancels", "crash-loops", "dead-letters", "delays"),
        *("exchanges", "expiry", "nacks", "plain-acks", "slow-handlers"),
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._ca = CaOperator(world)
        self._secrets: dict[str, dict[str, bytes]] = {}
        self._clients: dict[str, ciphermq.Client] = {}
        """The latest of each receiver. Senders end before the run does."""

    def _mount(self, name: str) -> Path:
        return self.world.directory / "mounts" / name

    def _swap(self, name: str) -> None:
        self._secrets[name] = secret_of(self.world.deployment.identity(name))
        project(self._mount(name), self._secrets[name])

    def prepare(self) -> None:
        environment = patch.dict(os.environ, XDG_STATE_HOME=str(self.world.directory / "state"))
        environment.start()
        self.world.operator.on_dispose.append(environment.stop)
        for name in self.world.plan.actors:
            self._swap(name)

    def connect_options(self, application: Application, options: dict[str, Any]) -> None:
        if application.identity in self._secrets:
            options["identity"] = mount = self._mount(application.identity)
            state = IdentityDirectory(mount).state
            if state.exists() and self.chance(0.5):
                shutil.rmtree(state)
                self.world.happened("starts with an empty state directory")

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        if application.name in self.world.plan.receivers:
            self._clients[application.name] = client

    async def operate(self) -> None:
        plan = self.world.plan
        for _ in range(self.choices.randint(1, 4)):
            await asyncio.sleep(self.choices.uniform(0, plan.seconds / 3))
            name = self.choices.choice(plan.actors)
            match self.choices.choice(("certificate", "sealing key", "CRL")):
                case "certificate":
                    self._ca.renew(name)
                case "sealing key":
                    self.world.deployment.load(name).rotate_key(now_ms())
                case _:
                    self._ca.revoke(())
                    self._ca.copy_crl_to(name)
            self._swap(name)
            self.world.happened("swapped a mount", name)

    async def conclude(self) -> None:
        await asyncio.sleep(3 * limits.TRUST_POLL)
        found = self.world.ledger.record(MountsAtTheEnd)
        for name, client in self._clients.items():
            used, meant = client.identity, self.world.deployment.load(name)
            if (
                used.certificate != meant.certificate
                or used.current_key.key_id != meant.current_key.key_id
                or used.verifier.crl_number < meant.verifier.crl_number
            ):
                found.stale.append(name)
        for name, secret in self._secrets.items():
            mount = self._mount(name)
            there = {each.name for each in mount.iterdir() if not each.name.startswith("..")}
            if {each: (mount / DATA / each).read_bytes() for each in there & secret.keys()} != (
                secret
            ) or there != secret.keys():
                found.written.append(name)


@with_an_honest_broker
def swapped_files_are_taken_up(ledger: Ledger) -> Iterator[str]:
    """A running client uses its mount's new certificate, sealing key and CRL."""
    for name in ledger.record(MountsAtTheEnd).stale:
        yield f"{name} still uses former files of its mount"


@with_an_honest_broker
def a_mount_is_only_read(ledger: Ledger) -> Iterator[str]:
    """All that changes is in the state directory."""
    for name in ledger.record(MountsAtTheEnd).written:
        yield f"{name} has written to its mount"


@breach_of(swapped_files_are_taken_up)
def _stale(ledger: Ledger) -> None:
    ledger.record(MountsAtTheEnd).stale.append("bob")


@breach_of(a_mount_is_only_read)
def _written(ledger: Ledger) -> None:
    ledger.record(MountsAtTheEnd).written.append("bob")

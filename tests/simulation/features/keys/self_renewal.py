"""Weeks pass with certificates of 30 days and CRLs of 7, and only the CA's timer works.

In some seeds the timer stops until all has expired, and the operator recovers with one command. The
broker replays former requests to the CA, and former certificates to the clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from cryptography import x509
from msgspec import structs

from ciphermq._common.clock import now_ms
from ciphermq._common.limits import CLOCK_SKEW, DAY
from ciphermq.crypto.pki import dates, renewing
from ciphermq.crypto.pki.renewal_request import due_ms
from ciphermq.deployment import SERVER_CERTIFICATE
from ciphermq.identity import files
from ciphermq.protocol.cmq2.frames import Frame, Ok, RenewalAnswer, RenewalPage
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.keys.office import CLERKS, office_of
from simulation.ledger import Ledger
from simulation.plan import BROKER
from simulation.promises import breach_of, with_any_broker
from simulation.world import World

_DAYS: Final = 30
_STEP: Final = 6
"""Days that pass at once: fewer than a CRL lasts."""
_HOLDERS: Final = (*CLERKS, BROKER)


@dataclass
class Renewed:
    """The dates of each holder's certificates."""

    issued: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    used: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """In the order in which they were seen in its files."""


class SelfRenewing(Feature):
    share = 0.3
    needs = ("office",)
    within = "office"
    broker = "honest"
    excludes = ("files", "key-changes", "months", "restore", "revocation", "wrong-clock")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._requests: list[bytes] = []
        self._answers: list[bytes] = []
        self._first: dict[str, x509.Certificate] = {}

    def prepare(self) -> None:
        office_of(self.world).ca.enrol(CLERKS, days=_DAYS, crl_days=7)
        self._first = {name: self._certificate(name) for name in _HOLDERS}

    async def operate(self) -> None:
        ca = office_of(self.world).ca
        for _ in range(3):
            self._pass(_STEP)
            await self._until_renewed()
        for _ in range(self.choices.choice((1, 5))):
            await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 3))
            self._pass(_STEP)
            await self._until_renewed()
        if self.choices.random() < 0.4:
            self._pass(_DAYS + self.choices.choice((1, 15)))
            await asyncio.sleep(self.choices.uniform(0, 2))
            await ca.run_timer(recover=True)
            await self._until_renewed()

    def _pass(self, days: int) -> None:
        world = self.world
        world.happened("days pass", str(days))
        for machine in (world.operator.machine, *(one.machine for one in world.programs.values())):
            machine.slept += days * DAY

    async def _until_renewed(self) -> None:
        """Run the timer until the broker has a fresh CRL, and no certificate is due."""
        used = self.world.ledger.record(Renewed).used
        while True:
            run = await office_of(self.world).ca.run_timer()
            present = {name: self._certificate(name) for name in _HOLDERS}
            for name, certificate in present.items():
                used.setdefault(name, []).append(dates.validity_ms(certificate))
            if not run.failures and now_ms() < due_ms(list(present.values())):
                return
            await asyncio.sleep(1)

    def _certificate(self, name: str) -> x509.Certificate:
        deployment = self.world.deployment
        if name == BROKER:
            return files.read_certificate(deployment.server_dir, SERVER_CERTIFICATE)
        return files.read_certificate(deployment.identity(name))

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, Ok) and isinstance(frame.result, RenewalAnswer):
            if frame.result.certificates:
                self._answers.append(frame.result.certificates)
            if self._answers and self.chance(0.3):
                self.world.happened("replays a certificate")
                answer = RenewalAnswer(self.choices.choice(self._answers))
                return (structs.replace(frame, result=answer),)
        return (frame,)

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        desk, waiting = server.context.renewals, server.context.renewals.waiting

        async def with_former_requests(after: str) -> RenewalPage:
            page = await waiting(after)
            self._requests += [each for each in page.requests if each not in self._requests]
            return RenewalPage(tuple(self._requests)) if self.chance(0.3) else page

        desk.waiting = with_former_requests  # type: ignore[method-assign]

    def finish(self) -> None:
        authority, record = self.world.deployment.authority, self.world.ledger.record(Renewed)
        for name in _HOLDERS:
            # The first is that of a year, with which every deployment begins.
            history = renewing.history_of(authority, self._first[name])[1:]
            record.issued[name] = [dates.validity_ms(each) for each in history]


@with_any_broker
def the_broker_cant_have_a_certificate_issued(ledger: Ledger) -> Iterator[str]:
    """Replayed requests get the CA to issue nothing before a second half."""
    for name, lives in ledger.record(Renewed).issued.items():
        for (begin, end), (renewed, _) in pairwise(lives):
            if renewed + 3 * CLOCK_SKEW * 1000 < end - (end - begin) // 2:
                yield f"{name} got a certificate {end - renewed} ms before the last one's expiry"


@breach_of(the_broker_cant_have_a_certificate_issued)
def _renewed_at_once(ledger: Ledger) -> None:
    ledger.record(Renewed).issued["erin"] = [(0, dates.DAY_MS), (1, dates.DAY_MS + 1)]


@with_any_broker
def the_broker_cant_make_a_client_take_a_wrong_or_older_certificate(
    ledger: Ledger,
) -> Iterator[str]:
    """Whatever the broker offers, a holder's certificates are its own, and only become newer."""
    record = ledger.record(Renewed)
    for name, lives in record.used.items():
        if not set(lives) <= set(record.issued.get(name, lives)):
            yield f"{name} has taken a certificate that was not issued to it"
        if lives != sorted(lives):
            yield f"{name} has gone back to an older certificate"


@breach_of(the_broker_cant_make_a_client_take_a_wrong_or_older_certificate)
def _went_back(ledger: Ledger) -> None:
    ledger.record(Renewed).used["erin"] = [(1, 2), (0, 1)]

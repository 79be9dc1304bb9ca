"""The broker's audit trail is verified at the end, against the heads that its clients have kept."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from ciphermq.audit.heads import read_witness
from ciphermq.audit.verify import verify
from ciphermq.identity.files import AUDIT_HEADS
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.promises import breach_of, with_an_honest_broker


@dataclass
class AuditProblems:
    """What `ciphermq audit verify` has found."""

    problems: list[str] = field(default_factory=list)


class AuditTrailCheck(Feature):
    share = 0.6
    broker = "honest"

    def finish(self) -> None:
        deployment = self.world.deployment
        witnesses = [read_witness(path) for path in sorted(deployment.home.rglob(AUDIT_HEADS))]
        verdict = verify(deployment.server_dir / "data" / "audit", witnesses=witnesses)
        problems = self.world.ledger.record(AuditProblems).problems
        problems += verdict.problems
        if witnesses and not verdict.proved:
            problems.append("no head that a client has kept is in the trail")


@with_an_honest_broker
def the_audit_trail_is_sound_after_any_crash(ledger: Ledger) -> Iterator[str]:
    """The trail's chain is unbroken, and has every entry whose head a client was shown."""
    yield from ledger.record(AuditProblems).problems


@breach_of(the_audit_trail_is_sound_after_any_crash)
def _shortened(ledger: Ledger) -> None:
    ledger.record(AuditProblems).problems.append("the trail ends with 3: it was shortened")

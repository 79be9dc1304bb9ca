"""Each "can't" of the two adversaries that the simulation plays has a checker."""

from __future__ import annotations

import re

import pytest

from simulation.checkers import violations
from simulation.ledger import Ledger
from simulation.promises import WITH_AN_HONEST_BROKER, WITH_ANY_BROKER, Checker
from support.user.threat_model import clauses

SHARED = {
    "read a message": "the_broker_sees_no_plaintext",
    "forge a message": "only_what_was_sent_there_is_delivered",
    "change a message": "only_what_was_sent_there_is_delivered",
    "deliver a batch from a queue that its signed route doesn't name": (
        "only_what_was_sent_there_is_delivered"
    ),
    "put a batch under another sender": (
        "the_broker_cant_put_a_batch_under_another_route_time_or_id"
    ),
}
"""The checkers that are not named after a clause up to its first comma."""


@pytest.mark.parametrize(
    ("adversary", "subject", "checkers"),
    [
        ("Malicious broker", "the_broker", WITH_ANY_BROKER),
        ("Another client", "a_client", WITH_AN_HONEST_BROKER),
    ],
)
def test_each_clause_has_a_checker(adversary: str, subject: str, checkers: list[Checker]) -> None:
    violations(Ledger(), hostile=False)  # loads all checkers
    wanted = set()
    for clause in clauses()[adversary]:
        beginning = clause.partition(",")[0]
        words = re.findall("[a-z]+", beginning.replace("'", ""))
        wanted.add(SHARED.get(beginning, "_".join([subject, "cant", *words])))
    assert len(wanted) >= 8
    assert wanted <= {each.__name__ for each in checkers}

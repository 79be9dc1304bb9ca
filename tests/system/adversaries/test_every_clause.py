"""Every "can't" in the threat model has a test in `FOLDERS`, and every test a clause.

Each list item is a clause. A test is named ``test_cant_`` and the clause up to its first
comma or bracket, so conditions and reasons can be reworded without a new name.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

from support.user.threat_model import THREAT_MODEL, clauses

ROOT = Path(__file__).parents[3]
FOLDERS = [ROOT / "tests" / part / "adversaries" for part in ("system", "cluster")]

MODULES = {
    "Network attacker": ["test_network_attacker"],
    "Malicious broker": [
        "test_malicious_broker",
        "test_renewals_at_a_malicious_broker",
        "test_routes_and_senders",
    ],
    "Administrator of a cluster's RabbitMQ": ["test_rabbitmq_administrator"],
    "Administrator of a cluster's PostgreSQL": ["test_postgresql_administrator"],
    "Administrator of an encrypted Outbox's database": ["test_outbox_administrator"],
    "Stolen disk": ["test_stolen_disk"],
    "Stolen client": ["test_stolen_client"],
    "Stolen client with a rotation schedule": ["test_stolen_client_with_a_schedule"],
    "Stolen machine of a client with a token": ["test_stolen_machine_with_a_token"],
    "Intruder on a running machine with a token": ["test_intruder_with_a_token"],
    "Another client": ["test_another_client", "test_routes_and_senders"],
    "Another receiver": ["test_another_receiver"],
    "Removed member of a group": ["test_removed_member"],
    "Member of a group": ["test_group_member"],
    "Future quantum computer": ["test_quantum_computer"],
    "Malicious broker, against a group": ["test_groups_at_a_malicious_broker"],
    "Another client, against a group": ["test_groups_of_another_client"],
}
"""Where the tests of each adversary are."""


def promises(text: str) -> dict[str, list[str]]:
    """The names of the tests that the threat model asks for, by adversary."""
    return {adversary: [*map(name_for, found)] for adversary, found in clauses(text).items()}


def name_for(clause: str) -> str:
    plain = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", clause).lower().replace("'", "")
    return "_".join(["test_cant", *re.findall(r"[a-z0-9]+", re.split(r"[,(]", plain)[0])])


def defined_in(module: str) -> set[str]:
    paths = (path for folder in FOLDERS for path in folder.glob(f"{module}.py"))
    nodes = (node for path in paths for node in ast.parse(path.read_text()).body)
    functions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {node.name for node in functions if node.name.startswith("test_cant_")}


def untested(text: str) -> list[str]:
    return [
        f"{adversary}: {name}"
        for adversary, names in promises(text).items()
        for name in names
        if not any(name in defined_in(module) for module in MODULES.get(adversary, []))
    ]


def test_every_clause_has_its_test() -> None:
    assert untested(THREAT_MODEL) == []


def test_every_test_has_its_clause() -> None:
    promised: dict[str, set[str]] = {}
    names_by_adversary = promises(THREAT_MODEL)
    for adversary, modules in MODULES.items():
        for module in modules:
            promised.setdefault(module, set()).update(names_by_adversary[adversary])
    unpromised = {module: defined_in(module) - names for module, names in promised.items()}
    assert {module: names for module, names in unpromised.items() if names} == {}


def test_a_new_clause_and_a_new_adversary_are_noticed() -> None:
    text = (
        "\n## Adversaries\n\n### Stolen disk\n\nA thief **can**:\n\n- wait\n\n"
        "A thief **can't**:\n\n- read a message, ever\n- use [bob's](x.md)\n  `key`\n\n"
        "### Auditor\n\nAn auditor **can't**:\n\n- read a message\n"
    )
    assert untested(text) == [
        "Stolen disk: test_cant_use_bobs_key",
        "Auditor: test_cant_read_a_message",
    ]

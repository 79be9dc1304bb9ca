"""Every "can't" in the tables of adversaries has a test in `FOLDERS`, and every test a clause.

Clauses are separated by semicolons. A test is named ``test_cant_`` and the clause up to its first
comma or bracket, so conditions and reasons can be reworded without a new name.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FOLDERS = [ROOT / "tests" / part / "adversaries" for part in ("system", "cluster")]

MODULES = {
    "SECURITY.md": {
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
    },
    "docs/guides/groups.md": {
        "Malicious broker": ["test_groups_at_a_malicious_broker"],
        "Another client": ["test_groups_of_another_client"],
        "Member of a group": ["test_group_member"],
    },
}
"""Where the tests of each page's adversaries are."""


def promises(text: str) -> dict[str, list[str]]:
    """The names of the tests that a page's table asks for, by adversary."""
    table = re.search(r"^\| adversary \|.* can't \|\n\|[-| ]+\|\n((?:\|.*\n)+)", text, re.MULTILINE)
    assert table is not None
    found = {}
    for row in table[1].splitlines():
        cells = row.strip("| ").split(" | ")
        found[cells[0].split("**")[1]] = [name_for(clause) for clause in cells[-1].split(";")]
    return found


def name_for(clause: str) -> str:
    plain = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", clause).lower().replace("'", "")
    return "_".join(["test_cant", *re.findall(r"[a-z0-9]+", re.split(r"[,(]", plain)[0])])


def defined_in(module: str) -> set[str]:
    paths = (path for folder in FOLDERS for path in folder.glob(f"{module}.py"))
    nodes = (node for path in paths for node in ast.parse(path.read_text()).body)
    functions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {node.name for node in functions if node.name.startswith("test_cant_")}


def untested(page: str, text: str) -> list[str]:
    return [
        f"{adversary}: {name}"
        for adversary, names in promises(text).items()
        for name in names
        if not any(name in defined_in(module) for module in MODULES[page].get(adversary, []))
    ]


@pytest.mark.parametrize("page", MODULES)
def test_every_clause_has_its_test(page: str) -> None:
    assert untested(page, (ROOT / page).read_text()) == []


def test_every_test_has_its_clause() -> None:
    promised: dict[str, set[str]] = {}
    for page, adversaries in MODULES.items():
        table = promises((ROOT / page).read_text())
        for adversary, modules in adversaries.items():
            for module in modules:
                promised.setdefault(module, set()).update(table.get(adversary, []))
    unpromised = {module: defined_in(module) - names for module, names in promised.items()}
    assert {module: names for module, names in unpromised.items() if names} == {}


def test_a_new_clause_and_a_new_adversary_are_noticed() -> None:
    text = (
        "| adversary | can | can't |\n| --- | --- | --- |\n"
        "| **Stolen disk** of the broker | wait | read a message, ever; use [bob's](x.md) `key` |\n"
        "| **Auditor** | wait | read a message |\n"
    )
    assert untested("SECURITY.md", text) == [
        "Stolen disk: test_cant_use_bobs_key",
        "Auditor: test_cant_read_a_message",
    ]

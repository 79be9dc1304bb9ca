"""SQLite as old as 3.34 does, which is what Red Hat Enterprise Linux 9 has: no newer syntax."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src/ciphermq"
STATEMENT = re.compile(r"\s*(SELECT|INSERT|UPDATE|DELETE|REPLACE|CREATE|ALTER|DROP|WITH|PRAGMA)\s")
NEWER = {
    "3.35": r"\bRETURNING\b|\bDROP\s+COLUMN\b|\bMATERIALIZED\b|\b(ceil|floor|log2?|pow|sqrt|exp)\(",
    "3.37": r"\)\s*(WITHOUT\s+ROWID\s*,\s*)?STRICT\b|\bPRAGMA\s+table_list\b",
    "3.38": r"->|\bunixepoch\b|\bformat\(",
    "3.39": r"\b(RIGHT|FULL)\s+(OUTER\s+)?JOIN\b|\bIS\s+(NOT\s+)?DISTINCT\s+FROM\b",
    "3.41 and later": r"\bunhex\(|\btimediff\(|\bconcat(_ws)?\(|\bstring_agg\(|\bjsonb",
}


def statements(path: Path) -> Iterator[str]:
    """What looks like SQL among a module's strings; parts that are put in are left out."""
    for node in ast.walk(ast.parse(path.read_text())):
        text = ""
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            text = node.value
        elif isinstance(node, ast.JoinedStr):
            parts = (part.value for part in node.values if isinstance(part, ast.Constant))
            text = " ".join(map(str, parts))
        if STATEMENT.match(text):
            yield text


def newer(statement: str) -> list[str]:
    """The versions of SQLite that it would take."""
    return [name for name, syntax in NEWER.items() if re.search(syntax, statement, re.IGNORECASE)]


@pytest.mark.extended
def test_no_statement_needs_a_newer_sqlite() -> None:
    found = 0
    for path in SOURCE.rglob("*.py"):
        if "postgres" in path.name or "sqlite3" not in path.read_text() + _imports(path):
            continue
        for statement in statements(path):
            found += 1
            assert not newer(statement), f"{path}: {statement}"
    assert found > 100


def _imports(path: Path) -> str:
    """Rows and schemas are written where no connection is opened."""
    return "sqlite3" if re.search(r"rows|schema|kept|outbox|inbox", path.name) else ""


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING RETURNING seq",
        "CREATE TABLE t (x INTEGER) STRICT",
        "SELECT a IS NOT DISTINCT FROM b FROM t",
        "SELECT x->>'$.a' FROM t",
    ],
)
def test_newer_syntax_is_seen(statement: str) -> None:
    assert newer(statement)

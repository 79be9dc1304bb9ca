"""In the client and the service, only a row's decoder knows the positions of its columns.

A raw row is a tuple of `Any`, so the type checker can't tell if a column is misread. A decoder is a
function called `from_row` or `from_rows`, or a function that runs just one statement. Even the
latter must name the columns by unpacking the row.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[2] / "src" / "ciphermq"
RETURN_ROWS = {"query", "together", "ask", "ask_async", "fetchall"}
"""The functions that return raw rows, as ``yield Sql(...)`` does."""

ROWS, ROW = 2, 1
"""A value's depth, which is how many subscripts lead from the value to a column."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def runs_statement(node: ast.AST) -> bool:
    match node:
        case ast.Yield(ast.Call(ast.Name("Sql"))):
            return True
        case ast.Call(ast.Name(name) | ast.Attribute(_, name)):
            return name in RETURN_ROWS
    return False


class PositionalReads:
    """Follows the rows that a function gets, from its statements or arguments, to their columns."""

    def __init__(self, function: Function) -> None:
        nodes = list(ast.walk(function))
        self.indexed: set[int] = set()
        self.unpacked: set[int] = set()
        self.statements = sum(map(runs_statement, nodes))
        self._depths = {
            node.arg: ROWS
            for node in nodes
            if isinstance(node, ast.arg) and ast.unparse(node).endswith(": Rows")
        }
        # The walk can meet a variable's use before its assignment, as in a comprehension. Three
        # rounds are enough to get from a statement to its rows, to one row and to a column.
        for node in nodes * 3 if self.statements or self._depths else ():
            match node:
                case ast.Assign([target], value) | ast.NamedExpr(target, value):
                    self._bind(target, self._depth(value))
                case ast.AugAssign(target, _, value) | ast.AnnAssign(target, _, value):
                    self._bind(target, self._depth(value))
                case ast.For(target, rows) | ast.comprehension(target, rows):
                    self._bind(target, self._depth(rows) - 1)
                case ast.Subscript(row, index) if self._depth(row) == ROW:
                    if ast.unparse(index) != "0":  # which is how a row's only column is read
                        self.indexed.add(node.lineno)

    def _depth(self, node: ast.AST | None) -> int:
        match node:
            case None:
                return 0
            case _ if runs_statement(node):
                return ROWS
            case ast.Name(name):
                return self._depths.get(name, 0)
            case ast.Subscript(rows, index):
                return self._depth(rows) - (not isinstance(index, ast.Slice))
            case ast.YieldFrom(value) | ast.Await(value) | ast.NamedExpr(_, value):
                return self._depth(value)
            case ast.IfExp(_, one, other):
                return max(self._depth(one), self._depth(other))
            case ast.Call(ast.Attribute(_, "read" | "write" | "run"), [operation]):
                return self._depth(operation)
        return 0

    def _bind(self, target: ast.expr, depth: int) -> None:
        if isinstance(target, ast.Name) and depth > 0:
            self._depths[target.id] = depth
        elif isinstance(target, ast.Tuple) and depth == ROWS:
            for each in target.elts:
                self._bind(each, ROW)
        elif isinstance(target, ast.Tuple) and depth == ROW and len(target.elts) > 1:
            self.unpacked.add(target.lineno)


def misplaced_reads(source: str) -> Iterator[int]:
    """Yield the number of each line that reads a row by position outside the row's decoder."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, Function) and node.name not in ("from_row", "from_rows"):
            reads = PositionalReads(node)
            yield from sorted(reads.indexed | (reads.unpacked if reads.statements > 1 else set()))


@pytest.mark.extended
def test_no_row_is_read_by_position_outside_its_decoder() -> None:
    found = [
        f"{path.relative_to(SOURCE)}:{line}"
        for package in ("client", "service")
        for path in sorted((SOURCE / package).rglob("*.py"))
        for line in misplaced_reads(path.read_text())
    ]
    assert not found, "decode these rows into a record with `from_row`, beside their statement"


@pytest.mark.parametrize(
    ("body", "is_allowed"),
    [
        ("return {a: b for a, b in (yield Sql(A))}", True),
        ("rows = yield Sql(A); yield Sql(B, rows[0][0])", True),
        ("((only,),) = yield Sql(A); yield Sql(B, only)", True),
        ("rows = yield Sql(A); yield Sql(B, [Entry.from_row(row).id for row in rows])", True),
        ("rows = yield Sql(A); return rows[0][1]", False),
        ("rows = yield from together(A); return [row[:2] for row in rows]", False),
        ("return [row[-1] for row in store.read(query(A))]", False),
        ("return given[0][3]", False),
        ("((a, b),) = yield Sql(A); yield Sql(B, a, b)", False),
        ("rows = store.ask(A); a, *_ = rows[0]; store.ask(B, a)", False),
    ],
)
def test_the_search_finds_reads_by_position(body: str, is_allowed: bool) -> None:
    assert bool(list(misplaced_reads(f"def f(given: Rows): {body}"))) != is_allowed

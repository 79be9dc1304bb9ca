"""No endless loop runs as a bare task, whose death nobody would notice."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

SOURCE = Path(__file__).resolve().parents[2] / "src" / "ciphermq"


def name_of(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))


def is_endless(function: ast.AsyncFunctionDef) -> bool:
    last = function.body[-1]
    return (
        isinstance(last, ast.While)
        and isinstance(last.test, ast.Constant)
        and not any(isinstance(each, ast.Return | ast.Break) for each in ast.walk(last))
    )


def bare_loops(text: str) -> set[str]:
    nodes = list(ast.walk(ast.parse(text)))
    endless = {it.name for it in nodes if isinstance(it, ast.AsyncFunctionDef) and is_endless(it)}
    started = [
        it.args[0] for it in nodes if isinstance(it, ast.Call) and name_of(it) == "create_task"
    ]
    return endless & {name_of(it) for it in started if isinstance(it, ast.Call)}


def test_a_bare_loop_is_found():
    loop = "async def tick():\n    while True:\n        await sleep(1)\n"
    assert bare_loops(loop + "create_task(tick())") == {"tick"}
    assert not bare_loops(loop + "create_task(restarting(tick))")


def test_every_endless_task_is_restarted():
    texts = {path.relative_to(SOURCE): path.read_text() for path in SOURCE.rglob("*.py")}
    found = {path: bare_loops(text) for path, text in texts.items() if "create_task" in text}
    assert not {path: names for path, names in found.items() if names}

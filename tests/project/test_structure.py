"""What holds for the package as a whole: names mean one thing, imports have no cycles."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[2] / "src"
_IMPORT_MODULE = re.compile(r'import_module\("([\w.]+)"\)')

TWINS = {
    "Client", "Groups", "Receiver", "Relay", "Sender", "V1Peers",  # with `async` and without
    "TlsDealer", "TlsReq", "TlsRouter",  # the same
    "ProcessGroup", "SocketCopy",  # for POSIX and for Windows
}  # fmt: skip
"""Classes that exist twice because they are the same thing for two kinds of program or system."""


def module(path: Path) -> str:
    parts = path.relative_to(SOURCE).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


PATHS = {module(path): path for path in SOURCE.joinpath("ciphermq").rglob("*.py")}
TREES = {name: ast.parse(path.read_text()) for name, path in PATHS.items()}


def imports() -> dict[str, set[str]]:
    """Every import of ours counts, also those for types, in functions or by `import_module`."""
    found: dict[str, set[str]] = {}
    for name, tree in TREES.items():
        found[name] = {
            full if (full := f"{node.module}.{alias.name}") in PATHS else str(node.module)
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("ciphermq")
            for alias in node.names
        }
        found[name] |= PATHS.keys() & _IMPORT_MODULE.findall(PATHS[name].read_text())
        found[name].discard(name)
    return found


def cycles(graph: dict[str, set[str]]) -> list[list[str]]:
    """The modules that can be reached from themselves, by their common cycle."""
    reached: dict[str, set[str]] = {}
    for start in graph:
        seen, todo = set(), [start]
        while todo:
            for following in graph.get(todo.pop(), ()):
                if following not in seen:
                    seen.add(following)
                    todo.append(following)
        reached[start] = seen
    return sorted(
        {tuple(sorted(b for b in reached[a] if a in reached[b])) for a in graph if a in reached[a]}
    )


@pytest.mark.extended
def test_no_module_imports_itself_by_way_of_others() -> None:
    assert cycles({"a": {"b"}, "b": {"c"}, "c": {"b"}}) == [("b", "c")]
    assert cycles(imports()) == []


def test_a_class_name_means_one_thing() -> None:
    places = defaultdict(list)
    for name, tree in TREES.items():
        for node in tree.body:
            if isinstance(node, ast.ClassDef):
                places[node.name].append(name)
    assert {name: where for name, where in places.items() if len(where) > 1}.keys() == TWINS

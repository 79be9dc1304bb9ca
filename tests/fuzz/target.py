"""Finds and loads the targets. `fuzz.targets` says what a target is."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

FOLDER = Path(__file__).with_name("targets")


@dataclass(frozen=True)
class Target:
    """A function of bytes, with its starting inputs and its caps."""

    name: str
    run: Callable[[bytes], object]
    seeds: Callable[[], Iterable[bytes]]
    max_length: int = 4096
    max_cpu: float = 2.0
    max_memory: int = 64 << 20
    words: tuple[bytes, ...] = ()
    mutations: int = 200
    environment: Callable[[Path], dict[str, str]] = lambda _: {}


def names() -> list[str]:
    return sorted(path.stem for path in FOLDER.glob("[!_]*.py"))


def load(name: str) -> Target:
    module = vars(importlib.import_module(f"fuzz.targets.{name}"))
    settings = ("MAX_LENGTH", "MAX_CPU", "MAX_MEMORY", "WORDS", "MUTATIONS", "environment")
    given = {key.lower(): module[key] for key in settings if key in module}
    return Target(name, module["run"], module["seeds"], **given)


def needs(name: str) -> tuple[str, ...]:
    """The extensions without which the target can't be imported."""
    return _literal(name, "NEEDS")


def is_available(name: str) -> bool:
    return all((package() / each / "__init__.py").exists() for each in needs(name))


def package() -> Path:
    """The folder of the package, found without importing it."""
    spec = find_spec("ciphermq")
    assert spec is not None
    return Path(str(spec.origin)).parent


def modules() -> dict[str, Path]:
    """Every module of the package, by name."""
    root = package()
    return {
        ".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(
            ".__init__"
        ): path
        for path in sorted(root.rglob("*.py"))
    }


def covered(name: str) -> dict[str, Path]:
    """The modules that the target's `COVERS` names."""
    every, found = modules(), {}
    for prefix in _literal(name, "COVERS"):
        if prefix not in every:
            raise LookupError(f"the target {name} covers {prefix}, which is no module")
        found |= {key: path for key, path in every.items() if f"{key}.".startswith(f"{prefix}.")}
    return found


def _literal(name: str, variable: str) -> tuple[str, ...]:
    for node in ast.parse((FOLDER / f"{name}.py").read_text(encoding="utf-8")).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == variable:
            return tuple(ast.literal_eval(node.value))
    return ()

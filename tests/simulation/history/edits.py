"""Reads `faults.toml`, and applies a fault's edits at import. No file is changed."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final, NamedTuple

_FAULTS: Final = Path(__file__).with_name("faults.toml")
_PACKAGE: Final = Path(__file__).resolve().parents[3] / "src" / "ciphermq"


class StaleEdit(Exception):
    """The source has changed, and an edit no longer applies."""


class PastFault(NamedTuple):
    """An entry of `faults.toml`."""

    name: str
    commit: str
    """The commit that fixed it."""
    what: str
    edits: list[list[str]]

    def sources(self) -> dict[str, str]:
        """The edited source of each module that the fault is in, by the module's name."""
        sources: dict[str, str] = {}
        for file, old, new in self.edits:
            module, path = "ciphermq." + file.removesuffix(".py").replace("/", "."), _PACKAGE / file
            source = sources.get(module) or (path.read_text("utf-8") if path.exists() else "")
            if (count := source.count(old)) != 1:
                raise StaleEdit(
                    f"{old!r} occurs {count} times in src/ciphermq/{file}, not once. Your change "
                    f"may be right: adapt the edit of [{self.name}] in tests/simulation/history/"
                    f"faults.toml, so that it undoes `git show {self.commit}` again, and try it "
                    f"with `make simulate-history ARGS={self.name}`. If that code is gone, delete "
                    "the entry."
                )
            sources[module] = source.replace(old, new)
        return sources

    def put_back(self) -> None:
        """Let this process have the fault. Its modules must not have been imported yet."""
        sources = self.sources()
        if imported := sources.keys() & sys.modules.keys():
            raise RuntimeError(f"{min(imported)} was imported before its edit")
        sys.meta_path.insert(0, _EditedFinder(sources))


def past_faults() -> dict[str, PastFault]:
    """All faults, by name."""
    entries = tomllib.loads(_FAULTS.read_text("utf-8"))
    return {name: PastFault(name, **entry) for name, entry in entries.items()}


class _EditedFinder(MetaPathFinder):
    def __init__(self, sources: dict[str, str]) -> None:
        self._sources = sources

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self._sources:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        assert spec is not None
        spec.loader = _EditedLoader(fullname, str(spec.origin), self._sources[fullname])
        return spec


class _EditedLoader(SourceFileLoader):
    def __init__(self, fullname: str, path: str, source: str) -> None:
        super().__init__(fullname, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        """Bypass the cache of bytecode: it lacks the edit, and must never get it."""
        return compile(self._source, self.path, "exec", dont_inherit=True)

"""The folder of one target: its corpus, its findings, and the figures of the latest run."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any


class Results:
    """What the fuzzing process writes, and the command reads."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.corpus = folder / "corpus"
        self.findings = folder / "findings"
        self.log = folder / "log.txt"
        self.missed = folder / "missed.txt"
        self._figures = folder / "figures.json"
        self.corpus.mkdir(parents=True, exist_ok=True)
        self.findings.mkdir(exist_ok=True)

    def add_input(self, data: bytes) -> None:
        (self.corpus / hashlib.sha1(data).hexdigest()).write_bytes(data)

    def add_finding(self, place: str, data: bytes, report: str) -> None:
        """Keep the shortest input for each place."""
        name = re.sub(r"[^\w-]+", "_", place)[:150]
        path = self.findings / f"{name}.input"
        if not path.exists() or len(data) < path.stat().st_size:
            path.write_bytes(data)
            path.with_suffix(".txt").write_text(report, errors="backslashreplace")

    def found(self) -> list[Path]:
        return sorted(self.findings.glob("*.input"))

    def begin(self) -> None:
        """Start a new run. Earlier findings join the corpus, so they return unless fixed."""
        for path in self.found():
            self.add_input(path.read_bytes())
            path.unlink()
            path.with_suffix(".txt").unlink(missing_ok=True)
        self._figures.write_text(json.dumps({"runs": 0, "seconds": 0, "reached": 0, "lines": 0}))
        self.log.write_bytes(b"")

    def figures(self) -> dict[str, Any]:
        return dict(json.loads(self._figures.read_text()))

    def update(self, **figures: float) -> None:
        new = self._figures.with_suffix(".new")
        new.write_text(json.dumps(self.figures() | figures))
        new.replace(self._figures)

"""The process that runs stored inputs, with their memory measured.

::

    python -m fuzz.replay NAME FILE      one input: prints its outcome
    python -m fuzz.replay NAME FOLDER    a target's corpus: records the lines that it reaches
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from inspect import CO_OPTIMIZED
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from fuzz.outcome import Finding, check, check_traced, memory_limit
from fuzz.results import Results
from fuzz.target import Target, covered, load


def replay(target: Target, data: bytes) -> Finding | None:
    # Twice the cap leaves room for the measurement, and shows what a caught `MemoryError` hid.
    with memory_limit(2 * target.max_memory):
        return check_traced(replace(target, max_cpu=10 * target.max_cpu), data)


def measure(target: Target, results: Results) -> None:
    """Count the lines of functions that the corpus reaches, and list the others."""
    missed: dict[str, set[int]] = defaultdict(set)
    for path in covered(target.name).values():
        missed[str(path)].update(_lines(compile(path.read_bytes(), path, "exec")))
    total = sum(map(len, missed.values()))

    def on_line(frame: FrameType, *_: object) -> Any:
        missed[frame.f_code.co_filename].discard(frame.f_lineno)
        return on_line

    def on_call(frame: FrameType, *_: object) -> Any:
        code = frame.f_code
        if code not in own_lines:
            own_lines[code] = {line for _, _, line in code.co_lines()}
        # Tracing is slow, so a function is traced only until all its lines are reached.
        left = missed.get(code.co_filename)
        return on_line(frame) if left and not left.isdisjoint(own_lines[code]) else None

    own_lines: dict[CodeType, set[int | None]] = {}
    for path in sorted(results.corpus.iterdir()):
        data = path.read_bytes()
        threading.settrace(on_call)
        sys.settrace(on_call)
        finding = replay(target, data)
        sys.settrace(None)
        if finding is not None:
            results.add_finding(finding.place, data, finding.report)
    results.update(reached=total - sum(map(len, missed.values())), lines=total)
    with results.missed.open("w", encoding="utf-8") as listing:
        for name, numbers in missed.items():
            source = Path(name).read_text(encoding="utf-8").splitlines()
            short = name.rpartition("/ciphermq/")[2]
            listing.writelines(f"{short}:{n}: {source[n - 1]}\n" for n in sorted(numbers))


def _lines(code: CodeType) -> Iterator[int]:
    """The lines in functions; the others run when the module is imported."""
    if code.co_flags & CO_OPTIMIZED:
        yield from (line for _, _, line in code.co_lines() if line and line != code.co_firstlineno)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _lines(constant)


def main(name: str, path: Path) -> int:
    logging.disable()
    target = load(name)
    for seed in target.seeds():
        check(target, seed)  # what a target makes once is not charged to an input
    if path.is_dir():
        measure(target, Results(path))
        return 0
    data = path.read_bytes()
    with memory_limit(target.max_memory):
        finding = check(target, data)
    finding = finding or replay(target, data)
    print("The outcome is allowed." if finding is None else f"{finding.report}\n{finding.place}")
    return finding is not None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2])))

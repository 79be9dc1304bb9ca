"""The process that fuzzes one target: ``python -m fuzz.worker NAME FOLDER SECONDS``.

Only this module needs atheris. It instruments modules while they are imported, so nothing at the
top may import the package.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from pathlib import Path
from random import Random

import atheris

from fuzz import inputs
from fuzz.results import Results
from fuzz.target import covered, load, modules

_WALL_TIMEOUT = 300
"""Seconds until libFuzzer ends an input that blocks, or that loops in C."""


def fuzz(name: str, results: Results, seconds: float) -> None:
    """Fuzz until the run, with its earlier processes, has used `seconds` of CPU time."""
    logging.disable()
    others = sorted(modules().keys() - covered(name).keys())
    with atheris.instrument_imports(include=["ciphermq"], exclude=others):
        from fuzz.outcome import check, memory_limit

        target = load(name)
        seeds = list(target.seeds())
        for seed in seeds:
            results.add_input(seed)
            check(target, seed)  # late imports are instrumented too, and not counted as slow
    figures = results.figures()
    runs, noted = figures["runs"], figures["seconds"]
    started = time.process_time() - noted

    def run_one(data: bytes) -> None:
        nonlocal runs, noted
        with memory_limit(target.max_memory):
            finding = check(target, data)
        if finding is not None:
            results.add_finding(finding.place, data, finding.report)
        runs += 1
        if (used := time.process_time() - started) >= min(noted + 1, seconds):
            noted = used
            results.update(runs=runs, seconds=used)
            if used >= seconds:
                os._exit(0)  # libFuzzer has no other way to stop by CPU time

    def mutate(data: bytes, max_length: int, seed: int) -> bytes:
        random = Random(seed)
        # libFuzzer drops a starting input that differs from another only in what C or Rust does.
        if random.random() < 0.05:
            data = random.choice(seeds)
        elif random.random() < 0.6:
            return bytes(atheris.Mutate(data, max_length))
        return inputs.mutate(data, random)[:max_length]

    words = results.folder / "words.txt"
    escaped = ("".join(f"\\x{byte:02x}" for byte in w) for w in (inputs.SEPARATOR, *target.words))
    words.write_text("".join(f'"{word}"\n' for word in escaped))
    arguments = [
        sys.argv[0],
        f"-max_len={target.max_length}",
        f"-timeout={_WALL_TIMEOUT}",
        f"-report_slow_units={_WALL_TIMEOUT}",
        f"-dict={words}",
        f"-exact_artifact_path={results.folder / 'crash'}",
        str(results.corpus),
    ]
    atheris.Setup(arguments, run_one, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    fuzz(sys.argv[1], Results(Path(sys.argv[2])), float(sys.argv[3]))

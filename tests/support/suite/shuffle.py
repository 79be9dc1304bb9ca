"""Tests in a random order that a seed reproduces."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol


class _Item(Protocol):
    path: Path


def shuffled[Item: _Item](items: Iterable[Item], seed: int) -> list[Item]:
    """Shuffle the files, and the tests within each file. A file's tests stay together, because they
    may share an expensive fixture."""
    chance, mixed = random.Random(seed), list(items)
    place = {path: chance.random() for path in dict.fromkeys(item.path for item in mixed)}
    chance.shuffle(mixed)
    return sorted(mixed, key=lambda item: place[item.path])

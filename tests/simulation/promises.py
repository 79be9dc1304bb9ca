"""How a module declares a promise, a run that breaks it, and a documented exception to it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from simulation.ledger import Ledger

Checker = Callable[["Ledger"], Iterator[str]]
"""Is named after its sentence in the docs, and yields the ways in which a run has broken it."""
Breach = Callable[["Ledger"], object]

WITH_ANY_BROKER: Final[list[Checker]] = []
WITH_AN_HONEST_BROKER: Final[list[Checker]] = []
BREACHES: Final[list[tuple[Checker, Breach]]] = []
EXCUSES: Final[list[Excuse]] = []


class Excuse(NamedTuple):
    """A case in which the docs promise less."""

    promise: Checker
    page: str
    """Relative to the repository."""
    heading: str
    """The section of that page which says so. A test checks that the page has this heading."""


def with_any_broker(checker: Checker) -> Checker:
    """Declare a promise that is checked after every run."""
    WITH_ANY_BROKER.append(checker)
    return checker


def with_an_honest_broker(checker: Checker) -> Checker:
    """Declare a promise that a hostile broker can break."""
    WITH_AN_HONEST_BROKER.append(checker)
    return checker


def breach_of(checker: Checker) -> Callable[[Breach], Breach]:
    """Declare a change of `sound_ledger()` that this checker alone reports. Each needs one."""

    def declare(breach: Breach) -> Breach:
        BREACHES.append((checker, breach))
        return breach

    return declare


def excuse(promise: Checker, page: str, heading: str) -> Excuse:
    """Declare, at a module's top level, what `Sent.excuse` and `Ledger.excuse` take."""
    EXCUSES.append(Excuse(promise, page, heading))
    return EXCUSES[-1]

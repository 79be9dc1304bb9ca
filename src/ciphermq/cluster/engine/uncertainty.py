"""Marks the refusals after which a batch may have been stored anyway.

After a refusal without this mark, a sender concludes that its message was not stored.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from ciphermq.errors import Refused


@dataclass(slots=True)
class Uncertainty:
    """A context manager that sets `maybe_stored` on a refusal raised in its block.

    It does so only if its own `maybe_stored` is true at that moment.
    """

    maybe_stored: bool

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self.maybe_stored and isinstance(error, Refused):
            error.maybe_stored = True

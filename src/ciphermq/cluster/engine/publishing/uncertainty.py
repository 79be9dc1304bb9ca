"""Marks the errors after which a refused batch may have been stored all the same.

If an error lacks this mark, the sender concludes that its message was not stored.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from ciphermq.errors import Refused


@dataclass(slots=True)
class Uncertainty:
    """A context manager that marks a `Refused` error as "the batch may have been stored".

    This object's `maybe_stored` says whether the batch may be in a queue. The caller passes its
    first value, and the code in the block may change it. If it is True when the block raises
    `Refused`, it is copied to the error.
    """

    maybe_stored: bool

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self.maybe_stored and isinstance(error, Refused):
            error.maybe_stored = True

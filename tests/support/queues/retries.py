"""A helper for testing what a client does once its retries have ended."""

from __future__ import annotations

import pytest

from ciphermq.client import context
from ciphermq.client.connection.retry import while_unavailable


def without_retries(patch: pytest.MonkeyPatch) -> None:
    """Let a request fail at the broker's first `Unavailable`, and not after the timeout."""
    patch.setattr(context, "while_unavailable", lambda attempt, _: while_unavailable(attempt, 0.0))

"""Small windows and short polls, so that a few dozen messages pass every step of a move."""

from __future__ import annotations

import pytest

from ciphermq.cluster.move import progress, queue_reading, to_cluster, to_journal


@pytest.fixture(autouse=True)
def small_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(to_cluster, "_WINDOW", 8)
    monkeypatch.setattr(to_cluster, "_RETRY_DELAY", 0.05)
    monkeypatch.setattr(queue_reading, "_PREFETCH", 8)
    monkeypatch.setattr(to_journal, "_POLL_INTERVAL", 0.05)
    monkeypatch.setattr(to_journal, "_SETTLE_TIME", 0.0)
    monkeypatch.setattr(progress, "_WRITE_INTERVAL", 0.05)

"""A test that waits for its services checks less often as the wait grows."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ciphermq.errors import WaitTimeout
from ciphermq.testing import services


def test_a_long_wait_checks_rarely_and_a_short_wait_often(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(services, "time", SimpleNamespace(sleep=pauses.append))
    monkeypatch.setattr(services, "real_clock", SimpleNamespace(monotonic=lambda: sum(pauses)))
    with pytest.raises(WaitTimeout, match="still busy"):
        services.wait_while(lambda: "still busy", 10)
    assert pauses[:10] == [0.02] * 10
    assert len(pauses) < 100
    assert 10 <= sum(pauses) <= 10.25

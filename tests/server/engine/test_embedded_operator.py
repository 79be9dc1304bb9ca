"""Ages, pauses and single dead letters in the embedded engine."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.interface import OldestSealed
from support.queues.engine_conformance import Make
from support.queues.engine_kit import SMALL, publish
from support.queues.operator_conformance import OperatorConformance, sealed_at


class TestEmbeddedOperator(OperatorConformance):
    @pytest.fixture
    def make(self, tmp_path: Path) -> Make:
        return lambda: EmbeddedEngine(tmp_path / "journal", options=SMALL)

    async def test_a_sealing_time_in_a_page_is_found(self, engine: EmbeddedEngine) -> None:
        for at_ms in (9000, 9000, 9000, 1000, 9000, 9000, 9000):
            await publish(engine, *(sealed_at(at_ms) for _ in range(32)))
        assert all(each.id >> 80 == 9000 for each in engine._broker.state.batches.values())
        for since_ms, expected in ((0, 1000), (1001, 9000), (9001, 0)):
            assert await engine.oldest_sealed(["q"], since_ms) == [OldestSealed(expected, True)]

    async def test_the_sealing_time_is_incomplete_during_a_move(
        self, engine: EmbeddedEngine
    ) -> None:
        engine.arrivals.moving = True
        assert await engine.oldest_sealed(["q"], 0) == [OldestSealed(0, False)]

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions
from ciphermq.server.engine.embedded.journal_store import StoreOptions
from support.queues.engine_conformance import EngineConformance, Make


class TestEmbedded(EngineConformance):
    @pytest.fixture
    def make(self, tmp_path: Path) -> Make:
        # A reserve is real disk space, and pytest keeps what tests leave behind.
        options = EmbeddedOptions(store=StoreOptions(reserve=limits.MIB))
        return lambda: EmbeddedEngine(tmp_path / "journal", options=options)

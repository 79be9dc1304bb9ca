"""The `Company` fixture for the tests in this folder."""

from __future__ import annotations

import pytest

from support.rabbit.sealed_amqp import Company


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Company:
    return Company(tmp_path_factory.mktemp("company"))

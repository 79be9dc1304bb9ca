"""A few seeds for every run of `make test`. `test_simulation` has every feature and fault."""

from __future__ import annotations

import pytest

from simulation.command import digests, simulate

pytestmark = pytest.mark.extended


@pytest.mark.slow
def test_the_first_seeds_keep_every_promise() -> None:
    lines = simulate("--seeds", "0-7", "--jobs", "1")
    assert list(digests(lines)) == list(range(8))

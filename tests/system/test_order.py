"""What lets tests run in any order, and how another one is tried."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from support.security.certificates import Certificates
from support.suite.shuffle import shuffled


@pytest.mark.parametrize("test", ["one", "another"])
def test_each_test_has_certificates_of_its_own(certificates: Certificates, test: str) -> None:
    """An expired certificate for "old" is not what the next test gets for that name."""
    assert not certificates.path("old", "crt").exists()
    certificates.issue("old", days=(-300, -2))
    certificates.revoke_last()


def test_a_seed_repeats_its_order_and_files_stay_whole() -> None:
    items = [SimpleNamespace(path=Path(f"{at // 10}"), at=at) for at in range(100)]
    order = shuffled(items, 7)
    assert order == shuffled(items, 7)
    assert order != shuffled(items, 8)
    assert sorted(item.at for item in order) == list(range(100))
    files = [item.path for item in order]
    assert sum(one != other for one, other in pairwise(files)) == 9

"""Runs a whole pytest suite on `InlineBroker`. Enable it in the top-level ``conftest.py``::

    pytest_plugins = ["ciphermq.testing.pytest_inline"]

Each test gets a broker of its own. Another broker takes what wider fixtures send.
"""

from __future__ import annotations

import pytest

from ciphermq.testing.inline.broker import InlineBroker

pytest_plugins = ["ciphermq.testing.pytest"]


def pytest_configure(config: pytest.Config) -> None:
    """Cover imports and fixtures of any scope, whatever their order."""
    config.add_cleanup(InlineBroker().start().stop)


@pytest.fixture(autouse=True)
def _ciphermq_inline_in_each_test(ciphermq_inline: InlineBroker) -> None:
    """Open the test's broker before its other fixtures, so that it lists their messages."""

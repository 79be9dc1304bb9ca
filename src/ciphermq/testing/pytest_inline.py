"""Runs a whole pytest suite on `InlineBroker`. Enable it in the top-level ``conftest.py``::

    pytest_plugins = ["ciphermq.testing.pytest_inline"]

Each test gets a broker of its own. One more broker receives the messages that are sent outside of
tests, such as by fixtures of a wider scope.
"""

from __future__ import annotations

import pytest

from ciphermq.testing.inline.broker import InlineBroker

pytest_plugins = ["ciphermq.testing.pytest"]


def pytest_configure(config: pytest.Config) -> None:
    """Start a broker for the whole run, for messages sent outside of tests, such as at import."""
    config.add_cleanup(InlineBroker().start().stop)


@pytest.fixture(autouse=True)
def _ciphermq_inline_in_each_test(ciphermq_inline: InlineBroker) -> None:
    """Open the test's broker before the test's other fixtures, so that it records their sends."""

"""Fixtures for pytest. Enable them in the top-level ``conftest.py``::

    pytest_plugins = ["ciphermq.testing.pytest"]

The plug-in is deliberately not registered through an entry point. pytest rewrites the assertions in
every module of a package with such an entry point, which would slow down each test run that imports
CipherMQ.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from ciphermq.testing.broker import TemporaryBroker
from ciphermq.testing.inline.broker import InlineBroker

__all__ = ["ciphermq_broker", "ciphermq_inline", "ciphermq_settings"]


@pytest.fixture
def ciphermq_inline() -> Iterator[InlineBroker]:
    """Let the test's services work without a broker or an identity.

    Yields:
        An open `InlineBroker` without messages.
    """
    with InlineBroker() as inline:
        yield inline


@pytest.fixture
def ciphermq_settings() -> Mapping[str, Mapping[str, Any]]:
    """Provide the settings of `ciphermq_broker`. Override this fixture to change them.

    Returns:
        The `settings` argument of `TemporaryBroker`; by default, none.
    """
    return {}


@pytest.fixture
def ciphermq_broker(
    ciphermq_settings: Mapping[str, Mapping[str, Any]],
) -> Iterator[TemporaryBroker]:
    """Provide a running broker of the test's own, for blocking and for async tests.

    Args:
        ciphermq_settings: The fixture with the broker's settings.

    Yields:
        A `TemporaryBroker` without queues or messages. It is closed after the test.
    """
    with TemporaryBroker(settings=ciphermq_settings) as broker:
        yield broker

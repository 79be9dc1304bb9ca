"""Runs a project's tests on `InlineBroker`::

TEST_RUNNER = "ciphermq.django.testing.InlineRunner"
"""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite

from ciphermq.testing import InlineBroker


class InlineRunner(DiscoverRunner):
    """Django's test runner, with an `InlineBroker` active. A project's runner can subclass it."""

    def run_tests(self, *args: Any, **kwargs: Any) -> Any:
        with InlineBroker():
            return super().run_tests(*args, **kwargs)

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        # With `--parallel`, a forked worker inherits the `InlineBroker`, but a spawned worker
        # doesn't. So start one in each worker's set-up.
        if isinstance(suite, ParallelTestSuite):
            suite.process_setup_args = (suite.process_setup.__func__, *suite.process_setup_args)
            suite.process_setup = MethodType(_set_up_worker, suite)
        return super().run_suite(suite, **kwargs)


def _set_up_worker(projects_setup: Callable[..., object], *args: object) -> None:
    InlineBroker().start()
    projects_setup(*args)

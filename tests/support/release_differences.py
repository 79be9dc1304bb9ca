"""The pytest plug-in of `make test-released`: which of the last release's tests don't count.

- A test in `INTENDED` must fail, so that the list has no outdated entry.
- A test that needs an internal name is skipped once that name is gone.
- Tests on a cluster are left out: the client is the same there, and they take most of the time.

It runs beside the release's own `support`, so it imports nothing from there.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path
from types import ModuleType

import pytest

INTENDED: dict[str, list[str]] = {}
"""By reason, the names of tests, with their file if another test has the same name. `*` stands for
any text. A release empties this list."""

PUBLIC_MODULES = (
    "ciphermq",
    "ciphermq.amqp",
    "ciphermq.django",
    "ciphermq.errors",
    "ciphermq.hsm",
    "ciphermq.kombu",
    "ciphermq.kombu.tasks",
    "ciphermq.sync",
    "ciphermq.tables",
    "ciphermq.testing",
    "ciphermq.testing.pytest",
    "ciphermq.zmq",
    "ciphermq.zmq.asyncio",
)


def is_internal(module: str) -> bool:
    return module.startswith("ciphermq.") and module not in PUBLIC_MODULES


def _is_internal_class(text: str) -> bool:
    """Whether `text` begins with a class of CipherMQ that the release's reference lacks."""
    if (found := re.match(r"<(?:class ')?ciphermq[\w.]*\.(\w+)", text)) is None:
        return False
    pages = [each.read_text() for each in Path(__file__).parent.glob("docs/reference/*.md")]
    return not any(re.search(rf"\b{found[1]}\b", page) for page in pages)


def lacks_internal_name(error: BaseException) -> bool:
    """Whether the test itself, and not CipherMQ, has asked for an internal name that is gone."""
    callers = [frame.f_globals for frame, _ in traceback.walk_tb(error.__traceback__)]
    if callers and callers[-1].get("__name__", "").partition(".")[0] == "ciphermq":
        return False
    if isinstance(error, ImportError) and error.name:
        return is_internal(error.name)
    if isinstance(error, AttributeError):
        if isinstance(error.obj, ModuleType):
            return is_internal(error.obj.__name__)
        # An error of `monkeypatch` has only its text.
        if module := re.match(r"<module '([\w.]+)'", str(error)):
            return is_internal(module[1])
        owner = error.obj if isinstance(error.obj, type) else type(error.obj)
        if _is_internal_class(repr(owner)) or _is_internal_class(str(error)):
            return True
        if re.search(r"has no attribute '_(?!_)", str(error)):
            return True
    is_wrapper = isinstance(error, ImportError | AttributeError | pytest.Collector.CollectError)
    return is_wrapper and error.__cause__ is not None and lacks_internal_name(error.__cause__)


def _skip_if_internal(
    report: pytest.TestReport | pytest.CollectReport, call: pytest.CallInfo[object]
) -> None:
    if report.failed and call.excinfo and lacks_internal_name(error := call.excinfo.value):
        report.outcome = "skipped"
        report.longrepr = (report.fspath, 1, f"needs an internal name: {error.__cause__ or error}")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _skip_if_internal(report, report.call)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[object],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _skip_if_internal(report, call)
    return report


def _needs_cluster(item: pytest.Item) -> bool:
    return any("cluster" in mark.args for mark in item.iter_markers("needs"))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=list(filter(_needs_cluster, items)))
    items[:] = [item for item in items if not _needs_cluster(item)]
    for item in items:
        known_as = (item.name, f"{item.path.name}::{item.name}")
        for reason, names in INTENDED.items():
            patterns = [name.replace("[", "[[]") for name in names]
            if any(fnmatchcase(each, pattern) for each in known_as for pattern in patterns):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))

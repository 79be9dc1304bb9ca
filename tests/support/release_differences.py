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

INTENDED: dict[str, list[str]] = {
    "`sent` lists no send in an open `atomic` block, unless `use` declares that block the test's": [
        "test_an_inline_broker_stays_inside_the_tests_transaction[django*]",
    ],
    "the async `Relay` has the internal `run_without_signals`, which needs no blocking twin": [
        "test_every_name_is_there[Relay-Relay]",
    ],
    "`outbox status` prints the whole `outbox resend` command, in place of its name": [
        "test_a_staged_key_waits_for_any_resend_to_its_receiver[*]",
    ],
    "`remember` counts from when a message was handled, so a new entry is never forgotten": [
        "test_a_message_that_is_forgotten_while_a_second_worker_has_it_has_one_effect[*]",
        "test_a_late_ack_does_not_make_the_rest_of_a_forgotten_batch_new",
        "test_new_batches_are_taken_after_all_clocks_were_ahead*",
        "test_old_messages_are_forgotten_and_then_refused*",
        "test_a_receiver_commits_the_time_of_forgetting_before_it_deletes*",
        "test_a_prune_deletes_no_entry_that_a_waiting_worker_needs[*]",
        "test_refusals_of_the_receiver_and_of_its_inbox",
        "test_a_running_replica_without_remember_refuses_what_another_has_pruned[*]",
        "test_a_replica_of_b4_refuses_what_was_pruned[*]",
        "test_pruning_waits_for_an_old_snapshot_and_outlasts_a_failure[*]",
    ],
    "a `TlsReq` that closes before its answer has come ends its session at the router": [
        "test_a_req_that_closes_frees_its_session",
    ],
    "`close(60)` waits for acknowledgements, and this router receives only afterwards": [
        "test_a_child_waits_for_the_queue_of_a_closed_socket[*]",
    ],
    "the advice names the queue to redrive, and this test's stand-in for a delivery has none": [
        "test_an_inbox_that_has_forgotten_the_future_says_how_to_recover[-1]",
    ],
    "Alembic's autogenerate no longer drops CipherMQ's tables without `include_name`": [
        "test_flasks_session_is_the_handlers_in_any_context[*]",
        "test_service_sessions.py::test_the_guide",
    ],
}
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

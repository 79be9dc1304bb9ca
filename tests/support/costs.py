"""A pytest plugin that records what each test costs, and runs the tests that fit into a budget.

`make costs` uses ``--record-costs``, and `make check` uses ``--budget SECONDS``.
docs/internals/develop.md describes both.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from support.cost_table import Candidate, Cost, Table, choose, format_table, parse, steadied
from support.parts import needs
from support.stopwatch import STOPWATCH

_FILE = "tests/costs.txt"
_OWN = ""
"""The stopwatch's name for a test's own time."""
_LEAST_SHARED_MS = 200
"""A shared thing that costs less in a whole run would only lengthen the lines of its users."""
_GUESS_MS, _GUESS_SLOW_MS = 300, 30_000
"""The costs that are assumed while there is no file of costs at all."""
_USES = pytest.StashKey[list[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--budget", type=float, metavar="SECONDS", help="only the cheapest tests")
    parser.addoption("--record-costs", action="store_true", help=f"write {_FILE}")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.budget is None and not config.option.record_costs:
        return
    path = config.rootpath / _FILE
    try:
        table = parse(path.read_text()) if path.exists() else {}
    except ValueError as error:
        raise pytest.UsageError(f"{path}: {error}") from error
    if config.option.budget is not None:
        config.pluginmanager.register(_Budget(table))
    if config.option.record_costs:
        config.pluginmanager.register(_Timer())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(_Recorder(path, table))


def _key(item: pytest.Item) -> str:
    """A test's function. Its cases that need an extension, such as a cluster, cost far more."""
    return "+".join([item.nodeid.partition("[")[0], *sorted(set(needs(item)))])


def _area(item: pytest.Item) -> str:
    """A test's folder in `tests`. Tests there that need an extension are an area of their own."""
    if extensions := needs(item):
        return f"needs {extensions[0]}"
    return "/".join(item.nodeid.partition("::")[0].split("/")[:-1][:2])


def _guess(item: pytest.Item) -> Cost:
    is_slow = {"slow", "long", "crash"} & {mark.name for mark in item.iter_markers()}
    return Cost(_GUESS_SLOW_MS if is_slow else _GUESS_MS)


class _Budget:
    def __init__(self, table: Table) -> None:
        self._table = table
        self._summary = ""

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        keys = {item: _key(item) for item in items}
        table = self._table or {key: _guess(item) for item, key in keys.items()}
        cases, areas = Counter(keys.values()), {key: _area(item) for item, key in keys.items()}
        known = [Candidate(key, areas[key], cases[key]) for key in cases if key in table]
        chosen = choose(known, table, config.option.budget * 1000)
        new = [each for each in items if keys[each] not in table and not _is_soak(each)]
        if not self._table:
            self._summary = f"There is no {_FILE}, so all costs were guessed: run `make costs`."
        elif new:
            self._summary = (
                f"Tests without a recorded cost, which always run: {len(new)}. "
                "`make costs ARGS=FILE` records those of a file, unless they are skipped."
            )
        getattr(config, "workeroutput", {})["budget"] = self._summary
        left_out = {item for item, key in keys.items() if key in table and key not in chosen}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._summary = getattr(node, "workeroutput", {}).get("budget", self._summary)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._summary:
            terminalreporter.write_line(self._summary)


def _is_soak(item: pytest.Item) -> bool:
    """Only `make soak` runs such a test, so it never gets a cost."""
    return item.get_closest_marker("soak") is not None


class _Timer:
    """Measures in each process that runs tests, and attaches the result to a test's last report."""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self) -> Generator[None]:
        with STOPWATCH.timing(_OWN):
            yield

    pytest_runtest_call = pytest_runtest_teardown = pytest_runtest_setup

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        is_of_file = fixturedef.scope in {"class", "module"}
        name = request.node.nodeid.partition("::")[0] if is_of_file else fixturedef.argname
        # Finalisers run in reverse order, so these two enclose the fixture's teardown.
        fixturedef.addfinalizer(STOPWATCH.stop)
        try:
            with STOPWATCH.timing(name):
                return (yield)
        finally:
            fixturedef.addfinalizer(lambda: STOPWATCH.start(name))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "teardown":
            report.cost = [_key(item), item.stash[_USES], STOPWATCH.take()]
        else:  # before the teardown, which may end fixtures that only other tests have used
            request = getattr(item, "_request", None)
            fixtures = request._fixture_defs.items() if request else ()
            shared = (name for name, each in fixtures if each.scope in {"session", "package"})
            item.stash[_USES] = sorted({*shared, *STOPWATCH.names})
        return report


class _Recorder:
    """Collects the measurements of all processes, and writes the file."""

    def __init__(self, path: Path, before: Table) -> None:
        self._path, self._before = path, before
        self._cases: dict[str, list[float]] = defaultdict(list)
        self._uses: dict[str, set[str]] = defaultdict(set)
        self._shared: Counter[str] = Counter()
        self._skipped: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped and not hasattr(report, "wasxfail"):
            self._skipped.add(report.nodeid)  # it may cost much where it can run
        if not hasattr(report, "cost"):
            return
        key, uses, seconds = report.cost
        self._shared.update({name: each * 1000 for name, each in seconds.items() if name != _OWN})
        if report.nodeid not in self._skipped:
            self._cases[key].append(seconds[_OWN] * 1000)
            self._uses[key].update(uses)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if not self._cases:
            return
        files = {key.partition("::")[0] for key in self._cases}
        measured = {name: Cost(self._shared[name]) for name in files}
        is_whole = _is_whole(session, exitstatus)
        # A part of the suite doesn't show what a shared thing costs in all processes.
        table = {} if is_whole else dict(self._before)
        used = {name for names in self._uses.values() for name in names} - files
        for name in used - table.keys():
            if self._shared[name] >= _LEAST_SHARED_MS:
                measured[name] = Cost(self._shared[name])
        listed = (measured.keys() | table.keys()) - files
        for key, cases in self._cases.items():
            measured[key] = Cost(sum(cases) / len(cases), tuple(sorted(self._uses[key] & listed)))
        self._path.write_text(format_table(table | steadied(measured, self._before)))


def _is_whole(session: pytest.Session, exitstatus: int) -> bool:
    """Whether every test has run, so that the lines of all others can go."""
    config = session.config
    selections = ("file_or_dir", "keyword", "markexpr", "part", "budget", "lf", "deselect")
    return (
        exitstatus in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}
        and not config.option.maxfail
        and not any(config.getoption(name, None) for name in selections)
    )

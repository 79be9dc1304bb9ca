"""The manual's table of effects on an application's process agrees with the library."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.suite.parts import PACKAGE
from support.waiting import TIMEOUT

PAGE = Path(__file__).parents[2] / "docs/security/review.md"

COMMANDS = {"__main__.py", "cli", "management", "proxy", "server"}
"""The names of files and folders whose code runs in a process of CipherMQ's own."""

EFFECTS = {
    "Fork hooks": (r"\.register_at_fork\(", {"disk", "forking", "guarded", "signals"}),
    "A thread in each forked child": (r"start_new_thread\((?!_terminate)", {"forking"}),
    "A thread that raises SIGTERM": (r"start_new_thread\(_terminate", {"processes"}),
    "Signal handlers": (
        r"signal\.signal\(|add_signal_handler\(",
        {"loops", "signals", "web_server"},
    ),
    "SIGTERM to the process itself": (r"raise_signal\(", {"processes", "signals", "web_server"}),
    "Exit handlers": (
        r"atexit\.register",
        {"at_exit", "mistakes", "processes", "shared", "sqlite_marks", "threads"},
    ),
    "A thread watches for debuggers": (r"class \w+\(UnstoppedThread|gc\.disable\(", {"debugger"}),
    "Disabled `ciphermq` loggers": (r"\.disabled = ", {"logger"}),
    "A last-resort handler": (r"\.addHandler\(|\.setLevel\(|basicConfig\(", {"logger"}),
    "A filter on aiormq's loggers": (r"\.addFilter\(", {"aiormq_log"}),
    "Garbage collections": (
        r"gc\.(collect|freeze|set_threshold|callbacks\.append)\(",
        {"call_locks", "django_connections", "finaliser"},
    ),
    "`warnings._warn": (r"warnings\.(\w+ = |filterwarnings|simplefilter)", {"unawaited"}),
    "gevent, eventlet": (r"\.set(trace|profile)\(|addaudithook\(", {"greenlets"}),
}
"""For the first words of a row: the calls that have the effect, and the modules that make them."""

IMPORT_EVERYTHING = """
import gc, json, logging, os, signal, sys, threading, warnings
from importlib import import_module

# Other libraries' imports have effects of their own, so these come before the first look.
for name in sys.argv[1].split():
    import_module(name)

def state():
    loggers = {"": logging.root, **logging.root.manager.loggerDict}
    return {
        "loggers": {
            name: repr((each.level, each.disabled, each.propagate, each.handlers, each.filters))
            for name, each in loggers.items()
            if isinstance(each, logging.Logger) and name.split(".")[0] != "ciphermq"
            if each.level or each.disabled or not each.propagate or each.handlers or each.filters
        },
        "logging": repr((logging.lastResort, logging.root.manager.disable)),
        "signals": repr([signal.getsignal(each) for each in sorted(signal.valid_signals())]),
        "threads": len(sys._current_frames()),
        "gc": repr((gc.isenabled(), gc.get_threshold(), gc.callbacks)),
        "hooks": repr((sys.excepthook, threading.excepthook, warnings._warn_unawaited_coroutine)),
        "path": list(sys.path),
        "environment": dict(os.environ),
    }

before = state()
for name in sys.argv[2].split():
    module = import_module(name)
    for public in getattr(module, "__all__", ()):  # packages import their modules lazily
        getattr(module, public)
changes = {kind: [before[kind], now] for kind, now in state().items() if now != before[kind]}
print(json.dumps(changes))
"""

MODULES = {
    "ciphermq": "",
    "ciphermq.amqp": "",
    "ciphermq.cluster.engine.engine": "aiormq",
    "ciphermq.django": "",
    "ciphermq.hsm": "",
    "ciphermq.kombu.transport": "kombu.common kombu.connection kombu.transport.virtual",
    "ciphermq.sync": "",
    "ciphermq.tables": "",
    "ciphermq.testing": "",
    "ciphermq.zmq": "zmq",
    "ciphermq.zmq.asyncio": "zmq.asyncio",
}
"""The modules that an application may load, each with the foreign modules that it needs."""


@pytest.mark.long
def test_imports_leave_loggers_signals_and_threads_alone() -> None:
    # An installation may lack some extensions.
    present = {
        module: library
        for module, library in MODULES.items()
        if module == "ciphermq" or any(PACKAGE.glob(f"{module.split('.')[1]}*"))
    }
    command = [
        sys.executable,
        "-c",
        IMPORT_EVERYTHING,
        " ".join(present.values()),
        " ".join(present),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {}, done.stdout


@pytest.fixture(scope="module")
def library() -> list[tuple[str, str]]:
    """The name and the source of each module that can run in an application's process."""
    return [
        (path.stem, path.read_text())
        for path in PACKAGE.rglob("*.py")
        if COMMANDS.isdisjoint(path.relative_to(PACKAGE).parts)
    ]


@pytest.mark.parametrize("row", EFFECTS)
def test_only_the_known_modules_have_an_effect(row: str, library: list[tuple[str, str]]) -> None:
    """If a further module needs an effect, check the row's "when" and "why", and then list it."""
    calls, known = EFFECTS[row]
    assert f"\n| {row}" in PAGE.read_text()
    found = {name for name, source in library if re.search(calls, source)}
    assert found == known & {name for name, _ in library}

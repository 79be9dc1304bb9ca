"""The core takes clocks, threads and random choices only from where a simulation replaces them.

One clock that is read elsewhere would make a seed pass or fail by chance.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

pytestmark = pytest.mark.extended

SOURCE = Path(__file__).resolve().parents[2] / "src" / "ciphermq"
CORE = ("_common", "protocol", "crypto", "transport", "client", "server", "service")


class Rule(NamedTuple):
    calls: str
    """A pattern for the full names of what must not be called."""
    instead: str
    exempt: tuple[str, ...]
    """The beginnings of the paths that may call it."""


RULES = (
    Rule(
        r"time\.(time|monotonic|perf_counter|clock_gettime)(_ns)?|time\.sleep"
        r"|datetime\.date(time)?\.(now|utcnow|today)",
        "clock.source",
        (
            "_common/quantities.py",  # for the times that people type
            "_common/system/",  # for an application's tests, which fake the other clocks
        ),
    ),
    Rule(
        r"threading\.(Thread|Timer|Event|Condition|Semaphore|BoundedSemaphore|Barrier)"
        r"|queue\.\w*Queue|concurrent\.futures\.(Future|wait|\w+Executor)",
        "the names of _common/process/threads.py",
        (
            "_common/process/threads.py",
            "transport/keepalive_thread.py",  # replaced as a whole
            "client/receiving/calls/watchdog.py",  # likewise
            # Not simulated:
            "_common/process/debugger.py",  # a debugger stops real threads only
            "_common/process/forking.py",  # its thread runs only in a forked child
            "client/sync/",
            "crypto/keystore/pkcs11/",
            "server/monitoring/logs.py",
        ),
    ),
    Rule(r"random\..*|uuid\.uuid\d", "chance.jitter or chance.ids", ("_common/chance.py",)),
    Rule(
        r"socket\.(socket|create_server|create_connection)",
        "transport/sockets.py",
        (
            "transport/sockets.py",
            # Not simulated:
            "http/",
            "_common/system/",  # opens sockets only for systemd and for `ciphermq dev`
            "server/sessions/peer_location.py",  # asks for a route, and sends nothing
        ),
    ),
)
REPLACED = re.compile(
    r"ciphermq\._common\.(clock\.source|chance\.\w+)"
    r"|ciphermq\._common\.process\.threads\.([A-Z]\w+|shared|standard_pool)"
    r"|ciphermq\.transport\.(sockets\.\w+|keepalive_thread\.keep_alive)"
    r"|ciphermq\.client\.receiving\.calls\.watchdog\.watching"
)
"""The names that a simulation replaces. A module that imported one would keep the real object."""


def imported_names(tree: ast.Module) -> dict[str, str]:
    found = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                found[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom):
            found |= {
                alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names
            }
    return found


def full_name(node: ast.expr, imported: dict[str, str]) -> str:
    if isinstance(node, ast.Attribute):
        owner = full_name(node.value, imported)
        return owner and f"{owner}.{node.attr}"
    if isinstance(node, ast.Subscript):
        return full_name(node.value, imported)
    return imported.get(node.id, "") if isinstance(node, ast.Name) else ""


def faults(path: str, text: str) -> Iterator[str]:
    tree = ast.parse(text)
    imported = imported_names(tree)
    for name in filter(REPLACED.fullmatch, imported.values()):
        yield f"{path} imports {name}: import its module"
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            name = full_name(node.func, imported)
            for rule in RULES:
                if re.fullmatch(rule.calls, name) and not path.startswith(rule.exempt):
                    yield f"{path}:{node.lineno} calls {name}: use {rule.instead}"
        elif isinstance(node, ast.arguments) and "from_source(" not in text:
            for default in filter(None, (*node.defaults, *node.kw_defaults)):
                if full_name(default, imported).startswith("time."):
                    yield f"{path}:{default.lineno} has a clock as a default: use from_source"


@pytest.mark.long
def test_the_core_takes_nothing_past_the_names_that_a_simulation_replaces() -> None:
    paths = [path for package in CORE for path in (SOURCE / package).rglob("*.py")]
    assert paths
    found = [faults(path.relative_to(SOURCE).as_posix(), path.read_text()) for path in paths]
    assert [fault for each in found for fault in each] == []


@pytest.mark.parametrize(
    "text",
    [
        "import time; time.monotonic()",
        "from time import time_ns as now; now()",
        "import time\ndef wait(clock=time.time): ...",
        "from datetime import datetime; datetime.now()",
        "import threading; threading.Thread()",
        "import concurrent.futures; concurrent.futures.Future[int]()",
        "from queue import SimpleQueue; SimpleQueue()",
        "import random; random.shuffle([])",
        "import socket; socket.socket()",
        "from ciphermq._common.clock import source",
        "from ciphermq._common.process.threads import Thread",
    ],
)
def test_each_way_past_them_is_found(text: str) -> None:
    assert len(list(faults("client/new.py", text))) == 1

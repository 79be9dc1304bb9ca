"""Every thread starts through `_common/process/threads.py`, where uWSGI's master refuses it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest
from test_simulated_names import SOURCE, full_name, imported_names

CLASSES = re.compile(
    r"threading\.(Thread|Timer)|concurrent\.futures\..*PoolExecutor|multiprocessing\..*ThreadPool"
    r"|logging\.handlers\.QueueListener|_thread\.start_\w+"
)
"""What starts a thread without our check, whether it is called or inherited from."""

LOOP_METHODS = re.compile(r"asyncio\.to_thread|(?!socket\.).*\.get(addr|name)info|.*executor\(None")
"""The calls that start a thread of the event loop's own pool."""

CANDIDATE = re.compile(
    r"Thread\b|Timer\b|PoolExecutor|ThreadPool|QueueListener|\b_thread\b|to_thread|executor|get\w+info"
)
"""Only a file that has one of these words is parsed, because parsing all would take seconds."""

EXEMPT = {
    "_common/process/uwsgi.py": CLASSES,  # the check itself
    "_common/process/threads.py": CLASSES,
    "_common/process/forking.py": CLASSES,  # only in a fork hook, in the child
    "_common/system/windows/": CLASSES,  # uWSGI doesn't run on Windows
    "server/monitoring/logs.py": CLASSES,  # only in our own commands
    "cli/": LOOP_METHODS,  # likewise
    "proxy/": LOOP_METHODS,  # likewise
    "server/": LOOP_METHODS,  # an application runs a broker only in a thread of ours
    "zmq/sockets/listener.py": LOOP_METHODS,  # a part of the broker
}


def faults(path: str, text: str) -> Iterator[str]:
    tree = ast.parse(text)
    imported = imported_names(tree)
    exempt = [rule for start, rule in EXEMPT.items() if path.startswith(start)]
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            names = [full_name(base, imported) for base in node.bases]
        elif isinstance(node, ast.Call):
            names = [full_name(node.func, imported) or ast.unparse(node.func)]
            if names[0].endswith("executor") and node.args:
                names[0] += f"({ast.unparse(node.args[0])}"
        else:
            continue
        for name in names:
            if any(rule.fullmatch(name) for rule in (CLASSES, LOOP_METHODS) if rule not in exempt):
                yield f"{path}:{node.lineno} uses {name}: use _common/process/threads.py"


@pytest.mark.extended
def test_no_thread_starts_without_the_check() -> None:
    texts = {path.relative_to(SOURCE).as_posix(): path.read_text() for path in SOURCE.rglob("*.py")}
    assert texts
    found = [faults(path, text) for path, text in texts.items() if CANDIDATE.search(text)]
    assert [fault for each in found for fault in each] == []


@pytest.mark.parametrize(
    "text",
    [
        "import threading; threading.Thread()",
        "from threading import Timer; Timer()",
        "import threading\nclass Watch(threading.Thread): ...",
        "import _thread; _thread.start_new_thread(work, ())",
        "from concurrent.futures import ThreadPoolExecutor; ThreadPoolExecutor()",
        "import asyncio; asyncio.to_thread(work)",
        "loop.run_in_executor(None, work)",
        "import asyncio; asyncio.get_running_loop().getaddrinfo(host, port)",
    ],
)
def test_each_way_past_the_check_is_found(text: str) -> None:
    assert CANDIDATE.search(text)
    assert len(list(faults("client/new.py", text))) == 1

"""Our threads start under the real uWSGI, except in a process that will fork without hooks."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from support.waiting import until

pytestmark = pytest.mark.extended

UWSGI = "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"

APPLICATION = """
import os, uwsgi
from ciphermq._common.process import threads
from ciphermq.errors import UsageError

def report(when):
    outcomes = set()
    for start in (
        lambda: threads.Thread().start(),
        lambda: threads.shared.submit(int).result(),
        lambda: threads.standard_pool(1, "test").submit(int).result(),
    ):
        try:
            start()
            outcomes.add("started")
        except UsageError as error:
            is_clean = not threads.shared._workers.get().under_way
            outcomes.add("refused" if is_clean and "lazy-apps = true" in str(error) else "wrong")
    open(f"{when}-{os.getpid()}.{'+'.join(outcomes)}", "w").close()

report("import")
uwsgi.post_fork_hook = lambda: report("child")
application = lambda environ, start_response: []
"""

HOOKS = "py-call-uwsgi-fork-hooks"


@pytest.mark.parametrize(
    ("settings", "imports", "children"),
    [
        ("master = true", ["refused"], 1),
        ("processes = 2", ["refused"], 2),
        ("processes = 1", ["started"], 1),
        ("master = true, lazy-apps = false", ["refused"], 1),
        ("master = true, lazy-apps = true, processes = 2", ["started"] * 2, 0),
        (f"master = true, {HOOKS} = true", ["started"], 1),
        (f"master = true, {HOOKS} = true, {HOOKS} = Off", ["refused"], 1),
        ("mules = 1, spooler = %d", ["refused"], 3),
        (f"spooler = %d, {HOOKS} = true", ["refused"], 2),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_only_a_process_that_will_fork_without_hooks_refuses(settings, imports, children, tmp_path):
    (tmp_path / "web.py").write_text(APPLICATION)
    lines = ["[uwsgi]", "socket = socket", "module = web", "need-app = true", *settings.split(", ")]
    (tmp_path / "web.ini").write_text("\n".join(lines) + "\n")

    def outcomes(when: str) -> list[str]:
        return [path.suffix[1:] for path in tmp_path.glob(f"{when}-*")]

    def have_all_reported() -> bool:
        assert server.poll() is None
        return len(outcomes("import")) == len(imports) and len(outcomes("child")) == children

    command = [sys.executable, "-c", UWSGI, "--ini", "web.ini"]
    server = subprocess.Popen(command, cwd=tmp_path, start_new_session=True)
    try:
        until(have_all_reported, "the reports of uWSGI's processes")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
    assert outcomes("import") == imports
    assert outcomes("child") == ["started"] * children

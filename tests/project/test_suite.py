"""What the other tests rely on: signals that arrive, and released code that runs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from support.released import environment

IGNORED = "import signal; print([n for n in (1, 2, 3) if signal.getsignal(n) is signal.SIG_IGN])"


def test_processes_of_a_suite_in_the_background_get_signals() -> None:
    suite = (
        f"import conftest, os, sys; os.execv(sys.executable, [sys.executable, '-c', {IGNORED!r}])"
    )
    shell = ["sh", "-c", 'trap "" HUP INT QUIT; exec "$@"', "sh", sys.executable, "-c", suite]
    assert subprocess.check_output(shell, cwd=Path(__file__).parents[1], text=True) == "[]\n"


def test_released_code_runs_instead_of_todays(each_release: Path) -> None:
    program = "import ciphermq.errors as module; print(module.__file__)"
    found = subprocess.check_output(
        [sys.executable, "-c", program], env=environment(each_release), text=True
    )
    assert Path(found.strip()).is_relative_to(each_release)

"""What the proxy loads, and the error that it reports when a required extension is missing."""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

_LOADED = """\
import sys
import ciphermq.proxy.main, ciphermq.proxy.supervisor.supervisor, ciphermq.proxy.worker
print(*sys.modules)
"""

_WITHOUT = """\
import sys
sys.modules["ciphermq." + sys.argv[1]] = None
from ciphermq.proxy.main import main
main(sys.argv[2:])
"""


def run(code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


def test_a_proxy_without_sealing_rules_loads_no_client_and_no_sealing_code() -> None:
    done = run(_LOADED)
    assert done.returncode == 0, done.stderr
    loaded = done.stdout.split()
    unwanted = ("client", "server", "cli", "crypto.sealing", "proxy.sealing")
    assert not {f"ciphermq.{name}" for name in unwanted} & set(loaded)
    assert {name for name in loaded if name.startswith("ciphermq.amqp.")} == {
        "ciphermq.amqp.field_table",
        "ciphermq.amqp.limits",
    }


@pytest.mark.parametrize(
    ("missing", "word"), [("amqp", "--version"), ("tables", "--version"), ("kombu", "demo")]
)
def test_a_missing_extension_is_named_in_one_line(missing: str, word: str) -> None:
    done = run(_WITHOUT, missing, word)
    assert (done.returncode, done.stdout) == (1, "")
    (line,) = done.stderr.splitlines()
    assert f"ciphermq.{missing}" in line

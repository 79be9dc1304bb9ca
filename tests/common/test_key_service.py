"""The command that gets a secret from a key service."""

from __future__ import annotations

import os
import select
import signal
import traceback
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciphermq._common import key_service
from ciphermq._common.key_service import fetch_secret, from_environment
from ciphermq.errors import KeyServiceFailed
from support.waiting import TIMEOUT

SECRET = "correct-horse"


@pytest.mark.parametrize(
    "printed", ["%s", "%s\\n", "%s\\r\\n", "\\n%s\\nmore\\n", "\\357\\273\\277%s"]
)
def test_the_first_line_is_the_secret(printed: str) -> None:
    assert fetch_secret(f"echo a notice >&2; printf '{printed}' {SECRET}\r\n", "x") == SECRET


@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("echo {0}; echo {0} >&2; exit 3", "status 3"),
        ("echo {0}; kill -9 $$", "signal 9"),
        ("echo {0}: permission denied >&2; false | cat", "refuses"),
        ("no-such-program-{0}", "not installed"),
        ("no-such-program-{0} | cat", "not installed"),
        ("printf '{0}\\377\\377\\377'", "not UTF-8"),
        ("yes {0}", "printed over"),
        ("yes {0} >&2", "printed over"),
        ("echo {0}\0", "can't be started"),
    ],
)
def test_a_failure_names_its_cause_and_never_the_secret(command: str, says: str) -> None:
    with pytest.raises(KeyServiceFailed, match=f"^the.setting: .*{says}") as caught:
        fetch_secret(command.format(SECRET), "the.setting")
    assert SECRET not in "".join(traceback.format_exception(caught.value))
    assert SECRET not in repr(caught.value.__context__)


@pytest.mark.extended
@settings(max_examples=25)
@given(st.binary(max_size=40))
def test_any_output_is_a_line_or_a_failure(output: bytes) -> None:
    escaped = "".join(f"\\{byte:03o}" for byte in output)
    try:
        secret = fetch_secret(f"printf '{escaped}'", "x")
    except KeyServiceFailed:
        return
    assert secret.strip()
    assert "\n" not in secret


def test_a_command_that_hangs_is_ended_with_its_pipeline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipe, started = tmp_path / "pipe", tmp_path / "started"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    class Clock:
        """Stands still until the deadline is set and the command hangs."""

        was_read = False

        def monotonic(self) -> float:
            is_late, self.was_read = self.was_read and started.exists(), True
            return key_service.KEY_SERVICE_TIMEOUT if is_late else 0.0

    monkeypatch.setattr(key_service.clock, "source", Clock())
    with pytest.raises(KeyServiceFailed, match="did not end"):
        fetch_secret(f"(touch {started}; exec sleep 600) 3>{pipe} | cat", "x")
    assert select.select([reader], [], [], TIMEOUT)[0]
    assert os.read(reader, 1) == b""  # no process has it open any more
    os.close(reader)


def test_an_agent_that_keeps_the_output_open_is_not_waited_for() -> None:
    agent = int(fetch_secret("sleep 600 & echo $!", "x"))
    os.kill(agent, signal.SIGKILL)  # fails if it was ended


def test_a_variable_comes_before_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    assert from_environment("CIPHERMQ_X") is None
    monkeypatch.setenv("CIPHERMQ_X_COMMAND", "echo fetched")
    assert from_environment("CIPHERMQ_X") == "fetched"
    monkeypatch.setenv("CIPHERMQ_X", "")
    assert from_environment("CIPHERMQ_X") == "fetched"
    monkeypatch.setenv("CIPHERMQ_X", "given")
    assert from_environment("CIPHERMQ_X") == "given"


def test_further_lines_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    fetch_secret(f"printf '\\n{SECRET}\\r\\n\\n'", "x")
    assert not caplog.records
    fetch_secret(f"echo a notice; echo {SECRET}", "x")
    assert [each.levelname for each in caplog.records] == ["WARNING"]
    assert SECRET not in repr(vars(caplog.records[0]))

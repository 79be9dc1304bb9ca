"""``ciphermq-proxy-ctl`` and ``amqpprox_ctl``, as programs: words, exit statuses, time to start."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ciphermq.proxy import ctl, limits
from ciphermq.proxy.control.commands import help_text
from ciphermq.proxy.control.server import ControlConnection
from proxy.helpers.recording_proxy import RecordingProxy
from support.waiting import TIMEOUT

NEW, OLD = "ciphermq-proxy-ctl", "amqpprox_ctl"


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[RecordingProxy]:
    """A proxy with its control socket at `tmp_path`/control."""
    proxy = RecordingProxy()
    server = await asyncio.start_unix_server(
        ControlConnection(proxy).serve, tmp_path / "control", limit=limits.PROXY_CONTROL_LINE
    )
    async with server:
        yield proxy


async def _start(program: str, *words: str) -> asyncio.subprocess.Process:
    # As an installed command is started: its name is in argv[0].
    start = (
        f"import sys; sys.argv[0] = '/usr/bin/{program}';"
        "from ciphermq.proxy.ctl import main; main()"
    )
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", start, *words, stdin=pipe, stdout=pipe, stderr=pipe
    )


async def _run(program: str, *words: str) -> tuple[int | None, str, str]:
    process = await _start(program, *words)
    out, err = await process.communicate()
    return process.returncode, out.decode(), err.decode()


@pytest.mark.extended
async def test_ctl_sends_its_arguments_and_prints_the_answer(
    proxy: RecordingProxy, tmp_path: Path
) -> None:
    control = str(tmp_path / "control")
    assert await _run(NEW, control, "datacenter", "set", "dc1") == (0, "", "")
    assert await _run(NEW, control, "DATACENTER", "PRINT") == (0, "dc1\n", "")
    # A whole command in one argument, and names with spaces in their own.
    assert await _run(NEW, control, "MAP FARM / f") == (0, "", "")
    assert await _run(NEW, control, "MAP", "FARM", 'a "b', "f") == (0, "", "")
    assert sorted(proxy.configuration.maps) == ["/", 'a "b']


@pytest.mark.parametrize(
    "words", [("--json", "@", "CONN"), ("@", "--json", "CONN"), ("@", "CONN", "--json")]
)
async def test_json_may_be_asked_for_anywhere(
    proxy: RecordingProxy, tmp_path: Path, words: tuple[str, ...]
) -> None:
    proxy.known_sessions = [{"id": 1}]
    control = str(tmp_path / "control")
    said = [control if word == "@" else word for word in words]
    assert await _run(NEW, *said) == (0, '[{"id": 1}]\n', "")


@pytest.mark.extended
async def test_each_kind_of_failure_has_its_own_exit_status(
    proxy: RecordingProxy, tmp_path: Path
) -> None:
    control = str(tmp_path / "control")
    assert await _run(NEW, control, "BACKEND", "DELETE", "x") == (3, "Backend 'x' not found\n", "")
    assert await _run(NEW, control, "WHAT") == (3, help_text(), "")
    status, out, err = await _run(NEW, str(tmp_path / "nowhere"), "CONN")
    assert (status, out) == (2, "")
    assert f"{tmp_path}/nowhere" in err
    status, _, err = await _run(NEW, "x" * 200, "CONN")
    assert (status, "x" * 200 in err) == (2, True)
    for words in ((), (control,), ("--what", control, "CONN"), ("--json", control)):
        status, out, err = await _run(NEW, *words)
        assert (status, out) == (1, "")
        assert err.startswith("Usage: ciphermq-proxy-ctl [--json] CONTROL_SOCKET WORD...\n")
    status, _, err = await _run(NEW, control, "MAP", "FARM", "a\nb", "f")
    assert (status, "one line" in err) == (1, True)
    status, out, _ = await _run(NEW, "--help")
    assert (status, out.startswith("Usage: ")) == (0, True)


@pytest.mark.extended
async def test_ctl_behaves_like_amqpprox_ctl_under_that_name(
    proxy: RecordingProxy, tmp_path: Path
) -> None:
    control = str(tmp_path / "control")
    assert await _run(OLD, control, "MAP", "FARM", "/", "f") == (0, "", "")
    assert await _run(OLD, control, "MAP PRINT") == (0, '"/" => Farm:f\n', "")
    assert await _run(OLD, control, "BACKEND", "DELETE", "x") == (0, "Backend 'x' not found\n", "")
    status, _, err = await _run(OLD, control)
    assert (status, err.startswith("Usage: amqpprox_ctl CONTROL_SOCKET WORD...\n")) == (1, True)
    assert (await _run(OLD, str(tmp_path / "nowhere"), "CONN"))[0] == 2


async def test_a_proxy_that_ends_before_its_answer_is_a_failure(tmp_path: Path) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"half an ans")
        writer.close()

    async with await asyncio.start_unix_server(hang_up, tmp_path / "control"):
        status, out, err = await _run(NEW, str(tmp_path / "control"), "CONN")
        assert (status, out, "ended" in err) == (3, "half an ans", True)


async def test_a_proxy_that_hangs_up_at_once_is_a_failure(tmp_path: Path) -> None:
    async def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    async with await asyncio.start_unix_server(hang_up, tmp_path / "control"):
        status, out, err = await _run(NEW, str(tmp_path / "control"), "CONN")
        assert (status, out, "ended" in err) == (3, "", True)


async def test_a_line_that_is_too_long_is_refused_with_a_sentence(
    proxy: RecordingProxy, tmp_path: Path
) -> None:
    names = ["b" * 200] * (limits.PROXY_CONTROL_LINE // 100)
    said = await _run(NEW, str(tmp_path / "control"), "FARM", "ADD", "f", "round-robin", *names)
    assert (said[0], said[2]) == (3, "")
    assert str(limits.PROXY_CONTROL_LINE) in said[1]


async def test_a_status_in_chunks_is_read_whole(tmp_path: Path) -> None:
    async def dribble(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        for byte in b"out\n\x000":
            writer.write(bytes([byte]))
            await writer.drain()
            await asyncio.sleep(0.01)
        writer.close()

    async with await asyncio.start_unix_server(dribble, tmp_path / "control"):
        assert await _run(NEW, str(tmp_path / "control"), "CONN") == (0, "out\n", "")


@pytest.mark.parametrize("number", [signal.SIGPIPE, signal.SIGINT])
async def test_statistics_end_quietly_with_their_reader_and_at_ctrl_c(
    proxy: RecordingProxy, tmp_path: Path, number: signal.Signals
) -> None:
    process = await _start(NEW, str(tmp_path / "control"), "STAT", "LISTEN", "json")
    assert process.stdout is not None
    assert process.stderr is not None
    assert (await process.stdout.readline()).startswith(b"{")
    if number == signal.SIGINT:
        process.send_signal(number)
    else:
        process._transport.get_pipe_transport(1).close()  # type: ignore[attr-defined]
    async with asyncio.timeout(TIMEOUT):
        assert await process.wait() == -number
        assert await process.stderr.read() == b""


@pytest.mark.extended
async def test_fifty_concurrent_commands_all_succeed(proxy: RecordingProxy, tmp_path: Path) -> None:
    control = str(tmp_path / "control")
    runs = (_run(NEW, control, "MAP", "FARM", f"v{number}", "f") for number in range(50))
    assert set(await asyncio.gather(*runs)) == {(0, "", "")}
    assert len(proxy.configuration.maps) == 50


def test_ctl_imports_no_module_that_delays_its_start() -> None:
    """The program must start in 100 ms.

    Its imports decide that, and don't depend on machine load.
    """
    script = (
        "import sys; before = set(sys.modules); import ciphermq.proxy.ctl;"
        "print(*sorted(set(sys.modules) - before))"
    )
    loaded = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    ).stdout.split()
    ours = {name for name in loaded if name.startswith("ciphermq")}
    assert ours == {"ciphermq", "ciphermq.proxy", "ciphermq.proxy.ctl", "ciphermq.version"}
    others = {name.partition(".")[0] for name in loaded} - {"ciphermq"}
    assert others <= sys.stdlib_module_names
    assert not others & {"asyncio", "ssl", "json", "argparse", "subprocess", "importlib.metadata"}
    assert len(loaded) < 60


@pytest.fixture
def installed(tmp_path: Path) -> Path:
    """A folder of programs with this one in it under both names, as the wheel has them."""
    folder = tmp_path / "environment" / "bin"
    folder.mkdir(parents=True)
    for part in ("pyvenv.cfg", "lib"):  # of the environment that this runs in, if it is in one
        if (there := Path(sys.prefix, part)).exists():
            (folder.parent / part).symlink_to(there)
    (folder / "python3").symlink_to(sys.executable)
    for name in (NEW, OLD):
        shutil.copy(ctl.__file__, folder / name)
    return folder


async def test_the_installed_program_starts_with_next_to_nothing(
    proxy: RecordingProxy, tmp_path: Path, installed: Path
) -> None:
    """One module that is not built into the interpreter costs as much as the rest of the start."""
    (tmp_path / "elsewhere").symlink_to(installed / OLD)  # without an interpreter beside it
    control = str(tmp_path / "control")
    for program in (installed / NEW, installed / OLD, tmp_path / "elsewhere"):
        process = await asyncio.create_subprocess_exec(
            *(program, control, "datacenter", "print"), stdout=asyncio.subprocess.PIPE
        )
        assert await process.communicate() == (b"\n", None)
        assert process.returncode == 0
    source = (installed / NEW).read_text().rpartition("if __name__")[0]
    source += "run('x', [sys.argv[1], 'CONN'])\nprint(*sys.modules)"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-IS", "-c", source, control), stdout=asyncio.subprocess.PIPE
    )
    loaded = (await process.communicate())[0].decode().split()
    assert "_socket" in loaded
    assert not {"socket", "re", "enum", "typing", "collections", "os", "ciphermq"} & set(loaded)


@pytest.mark.extended
async def test_the_installed_program_finds_the_rest_for_a_move(
    tmp_path: Path, installed: Path
) -> None:
    """The program starts without site-packages, so a move restarts the interpreter.

    It must not use another interpreter that lies beside a link to the program, as in ~/.local/bin
    or /usr/local/bin.
    """
    (tmp_path / NEW).symlink_to(installed / NEW)
    other = tmp_path / "python3"
    other.write_text("#!/bin/sh\necho another interpreter\n")
    other.chmod(0o755)
    for program in (installed / NEW, tmp_path / NEW):
        process = await asyncio.create_subprocess_exec(
            *(program, "nowhere", "vhost", "move", "--help"), stdout=asyncio.subprocess.PIPE
        )
        assert b"--to" in (await process.communicate())[0]
        assert process.returncode == 0


def test_ctl_runs_from_a_directory_without_an_interpreter(tmp_path: Path) -> None:
    """As `pip install --user` and Debian's own Python do."""
    program = tmp_path / NEW
    shutil.copy(ctl.__file__, program)
    program.chmod(0o755)
    ran = subprocess.run([program, "--help"], capture_output=True, text=True, check=True)
    assert ran.stdout.startswith(f"Usage: {NEW} ")


@pytest.mark.extended
async def test_a_farm_may_come_before_its_backends(
    proxy: RecordingProxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Programs start slowly on a busy machine.
    monkeypatch.setattr("ciphermq.proxy.control.routes.PROXY_COMMANDS_APART", 60.0)
    monkeypatch.setattr(limits, "PROXY_CONTROL_TIMEOUT", 60.0)
    control = str(tmp_path / "control")
    farm = asyncio.ensure_future(_run(OLD, control, "FARM", "ADD", "f", "round-robin", "a", "b"))
    part = asyncio.ensure_future(
        _run(OLD, control, "FARM", "PARTITION", "f", "datacenter-affinity")
    )
    for name in "ab":
        await asyncio.sleep(0.3)
        assert (await _run(OLD, control, "BACKEND", "ADD", name, "dc", "::1", "1"))[1] == ""
    assert await asyncio.gather(farm, part) == [(0, "", ""), (0, "", "")]
    assert proxy.configuration.farms["f"].backends == ("a", "b")


@pytest.mark.extended
async def test_a_move_of_a_vhost_is_handed_on(tmp_path: Path) -> None:
    status, out, error = await _run(
        NEW, str(tmp_path / "none"), "--json", "vhost", "MOVE", "/", "--to", "green"
    )
    assert status == ctl.USAGE, error
    assert "--source" in json.loads(out)["message"]

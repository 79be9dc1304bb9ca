"""Control clients as they come: many, slow, silent, with any bytes, gone before the answer."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.proxy import limits
from ciphermq.proxy.control.commands import help_text
from ciphermq.proxy.control.server import ControlConnection
from proxy.helpers.recording_proxy import RecordingProxy
from support.waiting import TIMEOUT, until_async


@contextlib.asynccontextmanager
async def _served(
    proxy: RecordingProxy, path: Path, max_wait: float = TIMEOUT
) -> AsyncIterator[Callable[[bytes], object]]:
    """Serve a control socket. Yield a function that sends bytes and returns the whole answer."""
    connection = ControlConnection(proxy, max_wait)
    server = await asyncio.start_unix_server(
        connection.serve,
        path / "control",
        limit=limits.PROXY_CONTROL_LINE,
        backlog=limits.PROXY_BACKLOG,
    )

    async def said(line: bytes) -> bytes:
        reader, writer = await asyncio.open_unix_connection(path / "control")
        writer.write(line)
        async with asyncio.timeout(TIMEOUT):
            answer = await reader.read()
        writer.close()
        return answer

    async with server:
        yield said


@pytest.mark.usefixtures("virtual_time")
async def test_a_script_is_done_to_its_end(tmp_path: Path) -> None:
    """``socat - UNIX:control < script`` sends this.

    A failed line is reported, and the rest runs.
    """
    script = b"DATACENTER SET dc1\nBACKEND DELETE x\n\nDATACENTER PRINT\nBACKEND ADD b dc1 ::1 1"
    proxy = RecordingProxy()
    async with _served(proxy, tmp_path) as said:
        assert await said(script + b"\n") == b"Backend 'x' not found\ndc1\n"
        assert list(proxy.configuration.backends) == ["b"]
        both = await said(b"--status BACKEND DELETE x\nCONN\n")
        assert both == b"Backend 'x' not found\n\x003\x000"
        reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
        for line in (b"DATACENTER SET dc2\nDATACENTER PRINT\n", b"DATACENTER SET dc3"):
            writer.write(line)
            await asyncio.sleep(0.05)
        writer.write_eof()
        assert await reader.read() == b"dc2\n"
        assert proxy.configuration.datacenter == "dc3"
        writer.close()


async def test_the_status_option_appends_a_status_to_the_answer(tmp_path: Path) -> None:
    async with _served(RecordingProxy(), tmp_path) as said:
        assert await said(b"--status DATACENTER SET dc1\n") == b"\x000"
        assert await said(b"--status DATACENTER PRINT\n") == b"dc1\n\x000"
        assert await said(b"--status BACKEND DELETE x\n") == b"Backend 'x' not found\n\x003"
        assert await said(b"--status --json BACKEND DELETE x\n") == (
            b'{"error": "proxy", "message": "Backend \'x\' not found"}\n\x003'
        )
        assert (await said(b"--status WHAT\n")) == help_text().encode() + b"\x003"


async def test_a_command_without_a_newline_is_answered_at_end_of_stream(
    tmp_path: Path,
) -> None:
    async with _served(RecordingProxy(), tmp_path):
        reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
        writer.write(b"BACKEND DELETE x")
        writer.write_eof()
        assert await reader.read() == b"Backend 'x' not found\n"
        writer.close()


async def test_a_line_that_is_too_long_is_refused(tmp_path: Path) -> None:
    proxy = RecordingProxy()
    async with _served(proxy, tmp_path) as said:
        for length in (1, 40):
            line = b"MAP FARM " + b"v" * length * limits.PROXY_CONTROL_LINE + b" f\n"
            answer = await said(line)
            assert b"%d" % limits.PROXY_CONTROL_LINE in answer
        assert proxy.changes == []
        assert await said(b"DATACENTER PRINT\n") == b"\n"


@pytest.mark.usefixtures("virtual_time")
async def test_an_unfinished_line_times_out_and_blocks_no_other_client(
    tmp_path: Path,
) -> None:
    async with _served(RecordingProxy(), tmp_path, max_wait=0.2) as said:
        reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
        writer.write(b"DATACENTER")
        assert await said(b"DATACENTER PRINT\n") == b"\n"
        async with asyncio.timeout(TIMEOUT):
            assert await reader.read() == b""
        writer.close()


@pytest.mark.extended
@pytest.mark.usefixtures("virtual_time")
async def test_a_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    class Wordy(RecordingProxy):
        async def sessions(self) -> list[Mapping[str, object]]:
            return [{"id": 1, "vhost": "v" * 2_000_000}]

    async with _served(Wordy(), tmp_path, max_wait=0.2):
        reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
        writer.write(b"CONN\n")
        await asyncio.sleep(0.1)
        # The proxy abandons the answer, and buffers none of it for a client that reads too late.
        await until_async(lambda: len(asyncio.all_tasks()) == 1)
        with contextlib.suppress(ConnectionResetError):
            assert len(await reader.read()) < 2_000_000
        writer.close()


async def test_readers_of_statistics_that_leave_are_noticed(tmp_path: Path) -> None:
    proxy = RecordingProxy()
    async with _served(proxy, tmp_path):
        writers = []
        for _ in range(20):
            reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
            writer.write(b"STAT LISTEN json\n")
            assert (await reader.readline()).startswith(b"{")
            writers.append(writer)
        assert proxy.listening == 20
        for writer in writers:
            writer.close()
        await until_async(lambda: proxy.listening == 0)


@pytest.mark.extended
async def test_many_at_once_are_all_answered(tmp_path: Path) -> None:
    proxy = RecordingProxy()
    count = 3 * limits.PROXY_CONTROL_CLIENTS
    async with _served(proxy, tmp_path) as said:
        answers = await asyncio.gather(
            *(said(f"--status MAP FARM v{number} f\n".encode()) for number in range(count))
        )
    assert set(answers) == {b"\x000"}
    assert len(proxy.configuration.maps) == count


async def test_a_client_beyond_the_limit_waits_for_a_free_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PROXY_CONTROL_CLIENTS", 1)
    proxy = RecordingProxy()
    async with _served(proxy, tmp_path) as said:
        reader, writer = await asyncio.open_unix_connection(tmp_path / "control")
        writer.write(b"STAT LISTEN json\n")
        await reader.readline()
        waiting = asyncio.ensure_future(said(b"DATACENTER PRINT\n"))
        await reader.readline()
        assert not waiting.done()
        writer.close()
        assert await waiting == b"\n"


async def test_an_exception_in_a_command_is_reported_and_the_proxy_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Faulty(RecordingProxy):
        async def sessions(self) -> list[Mapping[str, object]]:
            raise ZeroDivisionError("on purpose")

        async def health(self) -> Mapping[str, Mapping[str, object]]:
            raise BrokenPipeError("to a worker, say")

    async with _served(Faulty(), tmp_path) as said:
        assert (await said(b"--status CONN\n")).endswith(b"ZeroDivisionError('on purpose')\n\x003")
        assert (await said(b"--status BACKEND HEALTH\n")).endswith(b"worker, say')\n\x003")
        assert await said(b"DATACENTER PRINT\n") == b"\n"
    assert "ZeroDivisionError" in caplog.text


@given(st.binary(max_size=200))
def test_any_bytes_get_an_answer_and_an_end(line: bytes) -> None:
    async def work() -> None:
        proxy = RecordingProxy()
        near, far = await _pair()
        serving = asyncio.ensure_future(ControlConnection(proxy).serve(*far))
        near[1].write(b"--status " + line)
        near[1].write_eof()
        async with asyncio.timeout(TIMEOUT):
            if not proxy.listening:
                answer = await near[0].read()
                assert answer == b"" or answer[-2:] in (b"\x000", b"\x003")
            near[1].close()
            await serving

    asyncio.run(work())


async def _pair() -> list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    return [await asyncio.open_unix_connection(sock=end) for end in socket.socketpair()]

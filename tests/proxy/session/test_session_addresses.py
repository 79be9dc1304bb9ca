"""The addresses that a session tries for a backend, and how the supervisor follows a name."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from ciphermq.errors import ConnectFailed, WaitTimeout
from ciphermq.proxy.changes import AddBackend, UpdateBackend
from ciphermq.proxy.control.commands import execute
from ciphermq.proxy.control.lines import parse_line
from ciphermq.proxy.messages import AddressFailed
from ciphermq.proxy.model import Backend, Configuration, ProxyTimeouts
from ciphermq.proxy.routing import Router
from ciphermq.proxy.session.connect import connect
from ciphermq.proxy.session.tls import TlsContexts
from ciphermq.proxy.supervisor import backend_addresses
from ciphermq.proxy.supervisor.backend_addresses import BackendAddresses
from ciphermq.testing.processes import free_port
from proxy.helpers.recording_proxy import RecordingProxy
from support.machine.names import NAME, Name
from support.machine.silence import silent
from support.waiting import TIMEOUT, until_async

GOOD, SILENT, REFUSING = "127.0.0.1", "127.0.0.2", "127.0.0.3"
FILE = f'backends.b = {{ datacenter = "dc", host = "{NAME}", port = 1%s }}'


@pytest.fixture
def port() -> Iterator[int]:
    with socket.create_server((GOOD, 0)) as listener, silent(listener.getsockname()[1], SILENT):
        yield listener.getsockname()[1]


def backend(port: int = 1, address: str = "", dns: bool | None = None) -> Backend:
    return Backend(name="b", datacenter="dc", host=NAME, port=port, address=address, dns=dns)


async def reached(backend: Backend, seconds: float = 20) -> str:
    end = await connect(backend, None, TlsContexts(Configuration()), ProxyTimeouts(connect=seconds))
    end.close()
    return end.peer_address[0]


# --- a session ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("known", "dns", "found"),
    [
        (REFUSING, None, [GOOD]),
        (SILENT, None, [SILENT, REFUSING, GOOD]),
        ("", None, [REFUSING, GOOD]),
        ("", True, [SILENT, GOOD]),
    ],
)
async def test_a_session_reaches_the_address_that_answers(
    port: int, monkeypatch: pytest.MonkeyPatch, known: str, dns: bool | None, found: list[str]
) -> None:
    Name(monkeypatch, *found)
    assert await reached(backend(port, known, dns)) == GOOD


async def test_a_working_address_needs_no_look_up(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = Name(monkeypatch)
    assert await reached(backend(port, GOOD)) == GOOD
    assert name.look_ups == 0


async def test_a_pinned_address_is_the_only_one_tried(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    Name(monkeypatch, GOOD)
    with pytest.raises(ConnectFailed, match=REFUSING):
        await reached(backend(port, REFUSING, dns=False))


@pytest.mark.parametrize("found", [[], [SILENT]])
async def test_the_error_names_each_address_that_failed(
    port: int, monkeypatch: pytest.MonkeyPatch, found: list[str]
) -> None:
    Name(monkeypatch, *found)
    with pytest.raises(WaitTimeout if found else ConnectFailed) as raised:
        await reached(backend(port, REFUSING), 0.3)
    for named in (NAME, REFUSING, *found):
        assert named in str(raised.value)


@pytest.mark.extended
async def test_a_slow_address_still_wins_if_the_look_up_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    name = Name(monkeypatch)
    with (
        socket.create_server((GOOD, 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        reaching = asyncio.ensure_future(reached(backend(listener.getsockname()[1], GOOD)))
        await until_async(lambda: name.look_ups)
        listener.accept()[0].close()  # now the backlog has room for the retransmitted SYN
        assert await reaching == GOOD


@pytest.mark.parametrize(
    "refusal", ["at once", pytest.param("during the look-up", marks=pytest.mark.extended)]
)
async def test_a_hanging_name_server_does_not_delay_the_failover_from_a_refusing_broker(
    monkeypatch: pytest.MonkeyPatch, refusal: str
) -> None:
    asked = asyncio.Event()

    async def hang(*_: object, **_options: object) -> None:
        asked.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", hang)
    port = free_port()
    with silent(port, SILENT):
        known = REFUSING if refusal == "at once" else SILENT
        reaching = asyncio.ensure_future(reached(backend(port, known), 3600))
        await asked.wait()
    with pytest.raises(ConnectFailed, match=known):
        await asyncio.wait_for(reaching, TIMEOUT)


# --- the supervisor -------------------------------------------------------------------------------


@pytest.fixture
def proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(backend_addresses, "_LOOK_UP_PAUSE", 0)
    return RecordingProxy(tmp_path / "proxy.toml")


async def say(proxy: Any, line: str) -> str:
    return "".join([text async for text in execute(proxy, parse_line(line.encode()).words, False)])


def current(proxy: Any) -> Backend:
    return proxy.configuration.backends["b"]


@pytest.mark.parametrize(
    ("found", "expected"),
    [([], REFUSING), ([REFUSING], REFUSING), ([GOOD], GOOD), ([REFUSING, GOOD], GOOD)],
)
async def test_after_a_failure_the_name_decides_unless_its_look_up_fails(
    proxy: Any, monkeypatch: pytest.MonkeyPatch, found: list[str], expected: str
) -> None:
    name = Name(monkeypatch, *found)
    await proxy.change(AddBackend(backend(address=REFUSING)))
    addresses, report = BackendAddresses(proxy), AddressFailed(current(proxy))
    await asyncio.gather(*(addresses.failed(report) for _ in range(50)))
    assert (current(proxy).address, name.look_ups) == (expected, 1)


async def test_the_log_names_no_address_for_a_name_that_never_had_one(
    proxy: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(backend_addresses, "_LOOK_UP_PAUSE", 0)
    Name(monkeypatch)
    await proxy.change(AddBackend(backend(address="")))
    await BackendAddresses(proxy).failed(AddressFailed(current(proxy)))
    assert "still has no address" in caplog.text
    assert "address=" not in caplog.text


async def test_a_late_report_does_not_undo_a_command(proxy: Any) -> None:
    before = backend(address=REFUSING)
    await proxy.change(AddBackend(replace(before, port=2)))
    await BackendAddresses(proxy).failed(AddressFailed(before, GOOD))
    await proxy.change(UpdateBackend(before, replace(before, address=GOOD)))
    assert current(proxy) == replace(before, port=2)


def test_a_backend_that_moves_between_failing_addresses_keeps_its_cool_down() -> None:
    failing = backend(address=REFUSING)
    router = Router(AddBackend(failing).apply(Configuration()))
    router.failed(failing, ConnectFailed("refused"), 0.0)
    router.update(AddBackend(backend(address=SILENT)).apply(Configuration()))
    assert router.health.state("b", 0.1) == "resting"


# --- the file -------------------------------------------------------------------------------------


async def test_an_added_backend_is_pinned_until_it_is_saved(
    proxy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    Name(monkeypatch, GOOD)
    await say(proxy, f"BACKEND ADD b dc {NAME} 1")
    assert not current(proxy).follows_name
    await say(proxy, "CONFIG SAVE")
    assert "dns" not in proxy.config_file.read_text()
    again = [f"BACKEND {verb} b dc {NAME} 1" for verb in ("ADD", "REPLACE")]
    for line in ("CONFIG DIFF", *again, "CONFIG RELOAD"):
        assert await say(proxy, line) == ""
        assert current(proxy).follows_name


@pytest.mark.parametrize("dns", ["false", "true"])
async def test_a_files_own_dns_setting_survives_a_save(
    proxy: Any, monkeypatch: pytest.MonkeyPatch, dns: str
) -> None:
    Name(monkeypatch, GOOD)
    proxy.config_file.write_text(FILE % f", dns = {dns}")
    for line in ("CONFIG RELOAD", "CONFIG DIFF", "CONFIG SAVE"):
        assert await say(proxy, line) == ""
        assert not current(proxy).follows_name
    assert f"dns = {dns}" in proxy.config_file.read_text()


async def test_a_reload_keeps_the_address_if_the_look_up_fails(
    proxy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = Name(monkeypatch, GOOD)
    proxy.config_file.write_text(FILE % "")
    await say(proxy, "CONFIG RELOAD")
    name.addresses = []
    await say(proxy, "CONFIG RELOAD")
    assert current(proxy).address == GOOD

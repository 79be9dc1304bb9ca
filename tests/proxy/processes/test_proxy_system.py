"""The proxy and the operating system: the control socket, signals, systemd and limits."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import stat
import time
from pathlib import Path

import pytest

from ciphermq._common.process.signals import SAME_REQUEST
from ciphermq._common.systemd import notify
from ciphermq.errors import ListenFailed
from ciphermq.proxy.main import default_control, default_workers
from ciphermq.proxy.supervisor.process import claim_control, process_now, raise_open_files
from ciphermq.testing.rabbitmq import descendants
from proxy.helpers.running import command, route, said
from support.rabbit.amqp import Broker, connect
from support.rabbit.proxy import Proxy
from support.user.terminal import Terminal
from support.waiting import scaled, until_async

pytestmark = pytest.mark.extended


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a short path, because a socket's path is limited to 107 characters."""
    monkeypatch.chdir(tmp_path)
    return Path("control")


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize(("umask", "expected"), [(0o022, 0o750), (0o002, 0o770), (0o077, 0o700)])
def test_the_control_socket_has_a_restricted_mode(path: Path, umask: int, expected: int) -> None:
    former = os.umask(umask)
    try:
        with claim_control(path):
            assert mode(path) == expected
            assert os.umask(umask) == umask
    finally:
        os.umask(former)


def test_a_dead_proxys_socket_is_replaced_and_a_live_ones_not(path: Path) -> None:
    claim_control(path).close()
    assert path.exists()
    with claim_control(path), pytest.raises(ListenFailed, match="--take-over"):
        claim_control(path)


def test_a_file_is_not_replaced(path: Path) -> None:
    path.write_text("mine")
    with pytest.raises(ListenFailed, match="no socket"):
        claim_control(path)
    assert path.read_text() == "mine"


def test_an_unusable_control_path_is_named(path: Path) -> None:
    path.write_text("a file")
    with pytest.raises(ListenFailed, match="control/below"):
        claim_control(path / "below")


def test_notify_reaches_systemd_and_tolerates_its_absence(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    notify("READY=1")  # no notification socket is set
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        monkeypatch.setenv("NOTIFY_SOCKET", str(path))
        notify("READY=1\nMAINPID=7")
        assert manager.recv(100) == b"READY=1\nMAINPID=7"
    notify("READY=1")  # the socket is gone, which does no harm


def test_open_files_are_raised_to_what_is_allowed() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
        assert raise_open_files() == resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= soft
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_process_knows_what_it_uses() -> None:
    used = process_now()
    assert used.rss_kb > 1000
    assert used.descriptors > 3
    assert used.user > 0


def test_the_control_socket_is_in_a_directory_of_ones_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/7")
    assert default_control() == Path("/run/user/7/ciphermq-proxy")
    monkeypatch.setenv("RUNTIME_DIRECTORY", "/run/proxy:/run/other")
    assert default_control() == Path("/run/proxy/ciphermq-proxy")
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.delenv("RUNTIME_DIRECTORY")
    assert str(os.geteuid()) in default_control().name
    assert 1 <= default_workers() <= 4


async def test_hup_reloads_the_file(tmp_path: Path) -> None:
    config = tmp_path / "proxy.toml"
    async with Broker() as broker:
        with Proxy("--config", str(config), workers=2) as proxy:
            port = route(proxy, broker)
            client = await connect(port)
            await command(proxy, "CONFIG", "SAVE")
            config.write_text(config.read_text() + "\n[limits.conn_rate]\ndefault = 77\n")
            proxy.process.send_signal(signal.SIGHUP)
            await until_async(lambda: "the configuration is reloaded" in proxy.output)
            assert "77" in await said(proxy.socket, "LIMIT PRINT")
            assert await client.echoed()
            config.write_text("nonsense")
            proxy.process.send_signal(signal.SIGHUP)
            await until_async(lambda: "not reloaded" in proxy.output)
            assert "77" in await said(proxy.socket, "LIMIT PRINT")


async def test_hup_without_a_file_changes_nothing(tmp_path: Path) -> None:
    with Proxy("--config", str(tmp_path / "none.toml")) as proxy:
        port = proxy.listen()
        proxy.process.send_signal(signal.SIGHUP)
        await until_async(lambda: "none.toml" in proxy.output)
        assert [one["port"] for one in proxy.json("LISTEN", "PRINT")] == [port]


async def test_hup_while_it_starts_reloads_afterwards(tmp_path: Path) -> None:
    """Held in the reading of its configuration, which comes through a pipe."""
    config = tmp_path / "proxy.toml"
    os.mkfifo(config)
    proxy = Proxy("--config", str(config))
    with config.open("w"):  # which waits until somebody reads
        config.unlink()
        config.write_text("[limits.conn_rate]\ndefault = 77\n")
        proxy.process.send_signal(signal.SIGHUP)
    with proxy:
        await until_async(lambda: "the configuration is reloaded" in proxy.output)
        assert "77" in await said(proxy.socket, "LIMIT PRINT")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR2])
def test_a_reload_or_restart_signal_does_not_disturb_a_shutdown(number: signal.Signals) -> None:
    with Proxy() as proxy:
        proxy("EXIT")
        while proxy.process.poll() is None:
            proxy.process.send_signal(number)
            time.sleep(0.001)
        assert proxy.process.returncode == 0


def test_the_proxy_exits_cleanly_when_its_terminal_is_closed(tmp_path: Path) -> None:
    words = ("--control", tmp_path / "control", "--workers", "1")
    with Terminal(*words, cwd=tmp_path, module="ciphermq.proxy.main") as terminal:
        terminal.expect("ciphermq-proxy ready")
        terminal.close()
        assert terminal.wait() == 0
    assert not (tmp_path / "control").exists()


def test_two_signals_at_once_are_one_request() -> None:
    with Proxy() as proxy:
        for number in (signal.SIGSTOP, signal.SIGINT, signal.SIGTERM, signal.SIGCONT):
            proxy.process.send_signal(number)
        assert proxy.process.wait(scaled(60)) == 0


def has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except OSError:
        return True


async def test_a_second_stop_request_ends_the_proxy_at_once() -> None:
    async with Broker() as broker:
        with Proxy() as proxy:
            port = route(proxy, broker)
            client = await connect(port)  # this client doesn't answer the Close
            proxy.process.send_signal(signal.SIGTERM)
            await until_async(lambda: "drained" in proxy.output)
            assert "is ending" in await said(proxy.socket, "DATACENTER SET elsewhere")
            assert "is ending" in await said(proxy.socket, "RESTART")
            workers = descendants(proxy.process.pid)
            assert workers
            for worker in workers:  # so only a kill can end it
                os.kill(worker, signal.SIGSTOP)
            await asyncio.sleep(2 * SAME_REQUEST)
            proxy.process.send_signal(signal.SIGTERM)
            assert await asyncio.to_thread(proxy.process.wait, scaled(60)) == 1
            assert "ended at once" in proxy.output
            assert "continues" not in proxy.output
            await until_async(lambda: all(map(has_ended, workers)))
            client.drop()


async def test_a_configuration_that_is_not_there_yet_is_begun(tmp_path: Path) -> None:
    config = tmp_path / "proxy.toml"
    with Proxy("--config", str(config)) as proxy:
        await until_async(lambda: "no configuration" in proxy.output)
        await command(proxy, "DATACENTER", "SET", "here")
        await command(proxy, "CONFIG", "SAVE")
        assert 'datacenter = "here"' in config.read_text()

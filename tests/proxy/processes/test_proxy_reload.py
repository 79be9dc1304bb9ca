"""A reload gives the same configuration as a start, whichever way it is asked for."""

from __future__ import annotations

import signal
import socket
from pathlib import Path

import pytest

from ciphermq.proxy.addresses import why_no_host
from ciphermq.testing.processes import free_port
from support.rabbit.proxy import Proxy
from support.waiting import until


def listens(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


def reload(proxy: Proxy, way: str) -> None:
    if way == "SIGHUP":
        before = proxy.output.count("is reloaded")
        proxy.process.send_signal(signal.SIGHUP)
        until(lambda: proxy.output.count("is reloaded") > before)
    else:
        proxy("CONFIG", "RELOAD")


@pytest.mark.extended
@pytest.mark.parametrize("way", ["SIGHUP", "command"])
def test_a_reload_keeps_the_flags_and_logs_what_it_closes(tmp_path: Path, way: str) -> None:
    file, metrics, simple = tmp_path / "proxy.toml", free_port(), free_port()
    file.write_text('datacenter = "dc1"\n')
    flags = f"--metrics {metrics} --listen-port {simple} --destination-dns 127.0.0.1"
    flags += f" --destination-port {free_port()}"
    with Proxy("--config", str(file), *flags.split()) as proxy:
        at_start = proxy.json("CONFIG", "PRINT")
        unsaved = proxy.listen()
        reload(proxy, way)
        assert proxy.json("CONFIG", "PRINT") == at_start
        assert [listens(port) for port in (metrics, simple, unsaved)] == [True, True, False]
        until(lambda: "has closed" in proxy.output)
        (line,) = [line for line in proxy.output.splitlines() if "has closed" in line]
        assert f":{unsaved}" in line

        # The saved file repeats the flags, and then contradicts one.
        proxy("CONFIG", "SAVE")
        reload(proxy, way)
        assert proxy.json("CONFIG", "PRINT") == at_start
        assert "contradicts" not in proxy.output
        file.write_text(file.read_text().replace('"none"', '"dc2"'))
        reload(proxy, way)
        assert proxy.json("CONFIG", "PRINT")["backends"]["default-backend"]["datacenter"] == "dc2"
        until(lambda: "contradicts" in proxy.output)


def test_a_host_that_is_a_url_or_has_a_port_is_named_without_its_password(tmp_path: Path) -> None:
    file = tmp_path / "proxy.toml"
    backend = '[backends.{}]\ndatacenter = "dc1"\nhost = "{}"\nport = 5672\n'
    file.write_text(backend.format("first", "amqp://guest:hunter2@localhost/"))
    with Proxy("--config", str(file)) as proxy:
        until(lambda: "backends.first.host" in proxy.output)
        file.write_text(backend.format("second", "localhost:5672"))
        reload(proxy, "command")
        proxy("BACKEND", "ADD_DNS", "third", "dc1", "localhost:5672", "5672")
        until(lambda: all(f"backends.{each}.host" in proxy.output for each in ("second", "third")))
        assert "hunter2" not in proxy.output


def test_only_urls_and_ports_are_faults_of_a_host() -> None:
    for host in ("rmq1", "rmq1.example.org.", "192.0.2.1", "::1", "2001:db8::5672", "fe80::1%lo"):
        assert not why_no_host(host)
    for host in ("rmq1:5672", "192.0.2.1:5672", "[::1]:5672"):
        assert "has a port" in why_no_host(host)
    for host in ("amqps://rmq1", "rmq1/orders", "guest@rmq1"):
        assert "URL" in why_no_host(host)

"""The README, the tutorial and the guide to a second machine work from an empty directory."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.testing.processes import free_port
from support.pages import ROOT, commands, programs
from support.terminals import Terminals

BROKER_READY, SERVICE_READY = "ciphermq ready on", "the service is ready"


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    environment = {"CIPHERMQ_HTTP__ADDRESS": "", "XDG_CONFIG_HOME": str(tmp_path / "config")}
    with Terminals(tmp_path, environment) as made:
        yield made


def on_a_free_port(init: str) -> str:
    return init.replace("ciphermq init", f"ciphermq init --port {free_port()}")


def test_the_readme(terminals: Terminals) -> None:
    *_, init, add, server, run, send = commands(ROOT / "README.md")
    terminals.save("billing.py", *programs(ROOT / "README.md"))
    terminals.run(on_a_free_port(init))
    terminals.run(add)
    terminals.start(server).shows(BROKER_READY)
    billing = terminals.start(run).shows(SERVICE_READY)
    terminals.run(send)
    billing.shows("billed order 1").stop()
    assert terminals.rows("billing.db", "invoices") == [(1,)]


@pytest.mark.slow
def test_the_tutorial(terminals: Terminals) -> None:
    init, add, server, run_billing, run_shop, chairs, *later = commands("getting-started")
    desk, peek, grep, delete, start_empty, server_again, billing_again = later
    for name, program in zip(("billing.py", "shop.py"), programs("getting-started"), strict=True):
        terminals.save(name, program)
    terminals.run(on_a_free_port(init))
    terminals.run(add)
    broker = terminals.start(server).shows(BROKER_READY)
    billing = terminals.start(run_billing).shows(SERVICE_READY)
    shop = terminals.start(run_shop).shows(SERVICE_READY)
    terminals.run(chairs)
    shop.shows("invoice 1 for two chairs")

    billing.process.send_signal(signal.SIGINT)
    billing.wait()
    terminals.run(desk)
    shop.until(lambda: "shop" in terminals.run(peek))
    broker.stop()  # before grep, which fails if a file vanishes meanwhile
    assert terminals.start(grep).wait(status=1) == ""

    terminals.run(delete)
    terminals.run(start_empty)
    terminals.start(server_again).shows(BROKER_READY)
    terminals.start(billing_again)
    shop.shows("invoice 2 for one desk")
    assert shop.stop() == "invoice 1 for two chairs\ninvoice 2 for one desk\n"
    assert terminals.rows("billing.db", "invoices") == [(1, 1), (2, 2)]


def test_a_client_on_another_machine(terminals: Terminals, tmp_path: Path) -> None:
    request, sign, install, connect, add, export, install_copy = commands("add-a-client")
    terminals.run(on_a_free_port("ciphermq init --no-passphrase"))
    terminals.start("ciphermq server").shows(BROKER_READY)
    (machine := tmp_path / "machine").mkdir()
    with Terminals(machine, {"XDG_CONFIG_HOME": str(machine / "config")}) as client:
        client.run(request)
        shutil.copy(machine / "shipping.request", tmp_path)
        terminals.run(sign)
        shutil.copy(tmp_path / "shipping.signed", machine)
        client.run(install)
        client.run(connect)

        terminals.run(add)
        terminals.run(export)
        shutil.copy(tmp_path / "billing.identity", machine)
        client.run(install_copy)
        client.run("echo hello | ciphermq send shipping - --identity billing")
        assert client.run("ciphermq receive --count 1 --identity shipping") == "hello\n"

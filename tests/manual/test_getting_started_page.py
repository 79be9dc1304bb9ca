"""The README, the tutorial and the guide to a second machine work from an empty directory."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciphermq.testing.processes import free_port
from support.user.pages import ROOT, commands, programs
from support.user.terminals import Terminals

BROKER_READY, SERVICE_READY = "ciphermq ready on", "the service is ready"


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    environment = {"CIPHERMQ_HTTP__ADDRESS": "", "XDG_CONFIG_HOME": str(tmp_path / "config")}
    with Terminals(tmp_path, environment) as made:
        yield made


def on_a_free_port(init: str) -> str:
    return init.replace("ciphermq init", f"ciphermq init --port {free_port()}")


@pytest.mark.extended
def test_the_readmes_commands_bill_an_order(terminals: Terminals) -> None:
    readme = ROOT / "README.md"
    start, send, grep = commands(readme, "Write a service")
    for name, program in zip(("shop.py", "billing.py"), programs(readme), strict=True):
        terminals.save(name, program)
    dev = terminals.start(f"{start} --port {free_port()}")
    dev.until(lambda: dev.output.count(SERVICE_READY) == 2)
    terminals.run(send)
    dev.shows("billed two chairs").stop()
    assert terminals.rows("billing.db", "invoices") == [("two chairs",)]
    assert terminals.start(grep).wait(status=1) == ""


def test_the_readme_starts_the_ready_made_programs_as_their_guide_does() -> None:
    shown = commands(ROOT / "README.md", "Send lines without writing code")
    assert shown == commands("start/sender-and-receiver", "Send a line")


@pytest.mark.extended
@pytest.mark.slow
def test_the_tutorial_bills_both_orders(terminals: Terminals) -> None:
    both, chairs, only_shop, *later = commands("start/tutorial")
    desk, peek, grep, delete, start_empty, both_again = later
    for name, program in zip(("billing.py", "shop.py"), programs("start/tutorial"), strict=True):
        terminals.save(name, program)
    first = terminals.start(f"{both} --port {free_port()}")
    first.until(lambda: first.output.count(SERVICE_READY) == 2)
    terminals.run(chairs)
    log = first.shows("invoice 1 for two chairs").stop()

    second = terminals.start(only_shop).shows(SERVICE_READY)
    terminals.run(desk)
    second.until(lambda: "shop" in terminals.run(peek))
    log += second.stop()  # before grep, which fails if a file vanishes meanwhile
    assert terminals.start(grep).wait(status=1) == ""

    terminals.run(delete)
    terminals.run(start_empty)
    log += terminals.start(both_again).shows("invoice 2 for one desk").stop()
    assert re.findall(r"invoice \d.*", log) == [
        "invoice 1 for two chairs",
        "invoice 2 for one desk",
    ]
    assert terminals.rows("billing.db", "invoices") == [(1, 1), (2, 2)]


@pytest.mark.extended
def test_a_client_on_another_machine_can_be_added_as_documented(
    terminals: Terminals, tmp_path: Path
) -> None:
    request, sign, install, connect, add, export, install_copy = commands(
        "security/identities", "Add a client on another machine", subsections=True
    )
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


@pytest.mark.extended
def test_separate_organisations_exchange_only_requests_and_certificates(
    terminals: Terminals, tmp_path: Path
) -> None:
    request, sign, install, connect, pin, send, receive = commands("security/organisations")
    terminals.save("ca.passphrase", "a long random line")
    (tmp_path / "ca.passphrase").chmod(0o600)
    terminals.run(on_a_free_port("ciphermq init --production --passphrase-file ca.passphrase"))
    terminals.start("ciphermq server").shows(BROKER_READY)
    machines, fingerprints = {}, {}
    with ExitStack() as stack:
        for name in ("clinic", "lab"):
            (directory := tmp_path / name).mkdir()
            environment = {"XDG_CONFIG_HOME": str(directory / "config")}
            machine = machines[name] = stack.enter_context(Terminals(directory, environment))
            printed = machine.run(request.replace("clinic", name))
            (fingerprints[name],) = re.findall(r"(?:[0-9A-F]{4} ){15}[0-9A-F]{4}", printed)
            shutil.copy(directory / f"{name}.request", tmp_path)
            terminals.run(sign.replace("clinic", name).replace("FINGERPRINT", fingerprints[name]))
            shutil.copy(tmp_path / f"{name}.signed", directory)
            machine.run(install.replace("clinic", name))
            machine.run(connect.replace("clinic", name))
        machines["clinic"].run(pin.replace("FINGERPRINT", fingerprints["lab"]))
        machines["clinic"].run(send)
        assert machines["lab"].run(receive) == "sample 17\n"
    assert list((tmp_path / "ciphermq/identities").glob("*/key.pem")) == []

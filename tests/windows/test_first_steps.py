"""The installation, the demo, the README's first service and the tutorial work in PowerShell."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.testing.processes import free_port
from ciphermq.version import __version__
from support.user.pages import ROOT, blocks, commands, programs
from windows.powershell import PowerShells

pytestmark = pytest.mark.slow

SERVICE_READY = "the service is ready"


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[PowerShells]:
    with PowerShells(tmp_path, {"CIPHERMQ_HTTP__ADDRESS": ""}) as made:
        yield made


def test_the_install_pages_commands_need_no_compiler(terminals: PowerShells) -> None:
    (install,) = blocks("start/install", "powershell", "Windows")
    install = install.replace("pip install .", f"pip install --no-compile '{ROOT}'")
    *_, version, program = terminals.run(f"{install}(Get-Command ciphermq).Source").splitlines()
    assert __version__ in version
    assert Path(program).samefile(terminals.directory / ".venv/Scripts/ciphermq.exe")


def test_the_demo_loses_nothing_and_leaves_no_files(terminals: PowerShells) -> None:
    # Wine sometimes keeps the socket of a process that is killed while it is busy, and the demo
    # then times out. So `test_killed_processes.py` covers the kills, with waiting processes.
    (temporary := terminals.directory / "temporary").mkdir()
    demo = terminals.start("ciphermq demo --messages 2000 --no-kill --json", TMPDIR=str(temporary))
    found = json.loads(demo.wait())
    assert (found["received"], found["lost"], found["shown_twice"]) == (2000, 0, 0)
    assert found["checksum_equal"] is True
    assert list(temporary.iterdir()) == []


def test_the_readmes_commands_bill_an_order(terminals: PowerShells) -> None:
    start, send, _grep = commands(ROOT / "README.md", "Write a service")
    shop, billing = programs(ROOT / "README.md")
    terminals.save("shop.py", shop)
    terminals.save("billing.py", billing)
    dev = terminals.start(f"{start} --port {free_port()}")
    dev.until(lambda: dev.output.count(SERVICE_READY) == 2)
    terminals.run(send)
    dev.shows("billed two chairs")

    terminals.save("billing.py", billing.replace("billed", "charged"))
    dev.until(lambda: dev.output.count(SERVICE_READY) >= 3)
    terminals.run(send.replace("two chairs", "one desk"))
    dev.shows("charged one desk").stop()
    assert terminals.rows("billing.db", "invoices") == [("two chairs",), ("one desk",)]


def test_the_tutorial_bills_both_orders(terminals: PowerShells) -> None:
    both, chairs, only_shop, *later = commands("start/tutorial")
    desk, peek, _grep, delete, start_empty, both_again = later
    (search,) = blocks("start/tutorial", "powershell")
    for name, program in zip(("billing.py", "shop.py"), programs("start/tutorial"), strict=True):
        terminals.save(name, program)
    first = terminals.start(f"{both} --port {free_port()}")
    first.until(lambda: first.output.count(SERVICE_READY) == 2)
    terminals.run(chairs)
    log = first.shows("invoice 1 for two chairs").stop()

    second = terminals.start(only_shop).shows(SERVICE_READY)
    terminals.run(desk)
    second.until(lambda: "shop" in terminals.run(peek))
    assert terminals.run(search) == ""
    assert "server.crt" in terminals.run(search.replace("one desk", "BEGIN CERTIFICATE"))
    log += second.stop()

    terminals.run(delete)
    terminals.run(start_empty)
    log += terminals.start(both_again).shows("invoice 2 for one desk").stop()
    assert re.findall(r"invoice \d.*", log) == [
        "invoice 1 for two chairs",
        "invoice 2 for one desk",
    ]
    assert terminals.rows("billing.db", "invoices") == [(1, 1), (2, 2)]

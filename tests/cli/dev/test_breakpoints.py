"""`breakpoint()` in a handler works at a terminal, for as long as the developer stays there."""

from __future__ import annotations

import os
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq import Service
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.processes import free_port
from support.queues.services import place
from support.user.terminal import Terminal
from support.user.terminals import Terminals

pytestmark = pytest.mark.long

READY = "the service is ready"

PLAIN = """
import ciphermq

service = ciphermq.Service("{name}", database="{name}.db")

@service.handler(senders=["shop"], timeout=2)
def bill(order: dict, db):
    breakpoint()
    print("{name} has handled", order["id"])
"""

ASYNC = """
import asyncio
import ciphermq

service = ciphermq.Service("billing", database="{url}")

@service.handler(senders=["shop"], timeout=2)
async def bill(order: dict, db):
    import pdb; pdb.set_trace()
    await asyncio.sleep(0.3)
    print("billing has handled", order["id"])
"""


def stay_at_the_prompt(terminal: Terminal, seconds: int) -> None:
    terminal.expect("(Pdb) ")
    terminal.type(f"p __import__('time').sleep({seconds}) or order['id'] * 1111")
    terminal.expect("1111")
    terminal.expect("(Pdb) ")


@pytest.mark.parametrize(("kind", "seconds"), [("plain", 11), ("async", 3)])
def test_no_timeout_counts_under_run(request, tmp_path: Path, kind: str, seconds: int) -> None:
    """A plain call would count as hung after twice its timeout and five checks."""
    if kind == "async":
        code = ASYNC.format(url=request.getfixturevalue("database").url)
    else:
        code = PLAIN.format(name="billing")
    (tmp_path / "billing.py").write_text(code)
    with TemporaryBroker() as broker:
        words = ("run", "billing", "--identity", broker.identity("billing"), "--url", broker.url)
        broker.run(shop := Service("shop", database="unused.db"), database=tmp_path / "shop.db")
        with Terminal(*words, cwd=tmp_path) as run:
            run.expect(READY)
            place(shop, 1)
            stay_at_the_prompt(run, seconds)
            run.type("continue")
            run.expect("billing has handled 1")
            place(shop, 2)
            run.expect("(Pdb) ")
            run.type("p order")
            run.expect("{'id': 2}")  # and not the first order again
    assert " warning " not in run.output


def test_ctrl_c_at_the_prompt_leaves_the_terminal_usable(tmp_path: Path) -> None:
    (tmp_path / "billing.py").write_text(PLAIN.format(name="billing"))
    with TemporaryBroker() as broker:
        words = ("run", "billing", "--identity", broker.identity("billing"), "--url", broker.url)
        broker.run(shop := Service("shop", database="unused.db"), database=tmp_path / "shop.db")
        with Terminal(*words, cwd=tmp_path) as run:
            run.expect(READY)
            place(shop, 1)
            stay_at_the_prompt(run, 1)
            os.write(run._ours, b"\x03")
            assert run.wait() == 0
            assert termios.tcgetattr(run._ours)[3] & termios.ECHO


@contextmanager
def developing(directory: Path, *names: str) -> Iterator[Terminal]:
    """Run services under `ciphermq dev`, and end it with Ctrl-C."""
    for name in names:
        (directory / f"{name}.py").write_text(PLAIN.format(name=name))
    variables = {"CIPHERMQ_HTTP__ADDRESS": "", "NO_COLOR": "1"}
    with Terminal("dev", *names, "--port", free_port(), cwd=directory, env=variables) as dev:
        for _ in names:
            dev.expect(READY)
        yield dev
        os.write(dev._ours, b"\x03")
        assert dev.wait() == 0


def send(directory: Path, to: str, number: int) -> None:
    with Terminals(directory, {}) as terminals:
        terminals.run(f"""echo '{{"id": {number}}}' | ciphermq send {to} - --identity shop""")


def test_a_restart_under_dev_waits_for_the_debugger(tmp_path: Path) -> None:
    with developing(tmp_path, "billing") as dev:
        send(tmp_path, "billing", 1)
        stay_at_the_prompt(dev, 0)
        (tmp_path / "billing.py").write_text(PLAIN.format(name="billing") + "\n")
        dev.expect("when you leave the debugger")
        dev.type("p __import__('time').sleep(12) or 6 * 7")  # longer than DEV_STOP_TIMEOUT
        dev.expect("billing | 42")
        dev.expect("billing | (Pdb) ")
        dev.type("continue")
        dev.expect("billing has handled 1")
        dev.expect(READY)
        send(tmp_path, "billing", 2)
        dev.expect("(Pdb) ")
        # Ending `dev` at the prompt would kill the service, and the broker would warn of that.
        dev.type("continue")
        dev.expect("billing has handled 2")
    assert " warning " not in dev.output


def test_each_line_goes_to_the_last_prompt_on_the_screen(tmp_path: Path) -> None:
    with developing(tmp_path, "billing", "storage") as dev:
        for number, name in enumerate(["billing", "storage"]):
            send(tmp_path, name, number)
            dev.expect(f"{name} | (Pdb) ")
        dev.type("continue")
        dev.expect("storage has handled 1")
        dev.expect("billing | (Pdb) ")
        dev.type("continue")
        dev.expect("billing has handled 0")

"""Programs on Windows and on Linux exchange identities and messages, in both directions."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.testing.processes import free_port
from support.sql.databases import Database
from support.user.pages import ROOT, commands, programs
from support.user.terminals import Terminal, Terminals
from support.waiting import TIMEOUT, until

WINE = shlex.quote(str(ROOT / "tests/windows/wine"))
BROKER_READY, SERVICE_READY = "ciphermq ready on", "the service is ready"

# Text mode on Windows would change the line ends, stop at Ctrl-Z, or misread the UTF-8.
LINES = "tea\ncafé ☕\r\nbefore \x1a after\n".encode()


class WineTerminals(Terminals):
    """Terminals whose `ciphermq` and `python` are the Windows programs."""

    def start(self, text: str, **environment: str) -> Terminal:
        on_windows = re.sub(r"(^|\| )(?=ciphermq |python )", rf"\1{WINE} run ", text)
        return super().start(on_windows, **environment)


def machine(kind: type[Terminals], directory: Path) -> Terminals:
    directory.mkdir()
    # Each machine has its own user's identities. Wine drops XDG_CONFIG_HOME, but passes on the
    # second variable under that name.
    profile = {
        "XDG_CONFIG_HOME": str(directory / "config"),
        "WINEXDG_CONFIG_HOME": f"Z:{directory / 'config'}",
    }
    return kind(directory, {"CIPHERMQ_HTTP__ADDRESS": "", **profile})


@pytest.fixture
def linux(tmp_path: Path) -> Iterator[Terminals]:
    with machine(Terminals, tmp_path / "linux") as terminals:
        yield terminals


@pytest.fixture
def windows(tmp_path: Path) -> Iterator[Terminals]:
    with machine(WineTerminals, tmp_path / "windows") as terminals:
        yield terminals


def copy(name: str, source: Terminals, target: Terminals) -> None:
    shutil.copy(source.directory / name, target.directory)


def start_broker(host: Terminals, own: str, guest: Terminals, guests: str) -> Terminal:
    """Start a broker on `host`, with the identity `own` there, and `guests` copied to `guest`."""
    host.run(f"ciphermq init --no-passphrase --port {free_port()}")
    host.run(f"ciphermq identity add {own} {guests} --no-passphrase")
    host.run(f"ciphermq identity export {guests} copied.identity --no-passphrase")
    copy("copied.identity", host, guest)
    guest.run("ciphermq identity import copied.identity")
    return host.start("ciphermq server").shows(BROKER_READY)


def check_commands(sender: Terminals, name: str, receiver: Terminals, to: str) -> None:
    """Send lines and a large file with `ciphermq send`, and compare the received bytes."""
    large = os.urandom(3_000_000)
    (sender.directory / "lines.txt").write_bytes(LINES)
    (sender.directory / "large.bin").write_bytes(large)
    receiving = receiver.start(f"ciphermq receive --raw --count 4 --identity {to}")
    sender.run(f"ciphermq send {to} lines.txt --identity {name}")
    sender.run(f"ciphermq send {to} large.bin --whole --identity {name}")
    assert receiving.process.wait(TIMEOUT) == 0
    assert receiving.raw_output == LINES + large


def test_an_identity_requested_on_windows_sends_and_receives_through_a_broker_on_linux(
    linux: Terminals, windows: Terminals
) -> None:
    request, sign, install, connect = commands(
        "security/identities", "Add a client on another machine"
    )
    linux.run(f"ciphermq init --no-passphrase --port {free_port()}")
    linux.run("ciphermq identity add shop --no-passphrase")
    linux.start("ciphermq server").shows(BROKER_READY)
    linux.run("ciphermq keys renew --identity shop")
    windows.run(request)
    copy("shipping.request", windows, linux)
    linux.run(sign)
    copy("shipping.signed", linux, windows)
    windows.run(install)
    windows.run(connect)

    check_commands(windows, "shipping", linux, "shop")
    check_commands(linux, "shop", windows, "shipping")


@pytest.mark.parametrize("host", ["linux", "windows"])
def test_the_guides_clients_reach_each_other_through_a_broker_on_either_system(
    linux: Terminals, windows: Terminals, host: str
) -> None:
    """The sender runs beside the broker, and the receiver on the other system."""
    sender, receiver = (linux, windows) if host == "linux" else (windows, linux)
    start_broker(sender, "shop", receiver, "billing")
    receiver.run("ciphermq keys renew --identity billing")
    receiver.save("receive.py", *programs("client/basics", heading="Receive"))
    sender.save("send.py", *programs("client/basics", heading="Send"))
    receiving = receiver.start("python receive.py")
    sender.run("python send.py")
    items = ["a desk", *(f"chair {number}" for number in range(100))]
    assert receiving.shows("chair 99").output.splitlines() == [f"shop ordered {i}" for i in items]


BILLING = """
import os
import ciphermq

service = ciphermq.Service("billing", database=os.environ["DATABASE"])

@service.handler(senders=["shop"])
async def bill(order: dict, db):
    await db.execute("INSERT INTO invoices VALUES ($1)", order["item"])
    await service.send_async(db, f"invoice for {order['item']}", to="shop")
"""


def test_a_service_on_windows_answers_one_on_linux_after_a_kill_of_the_broker(
    linux: Terminals, windows: Terminals, database: Database
) -> None:
    database.execute("CREATE TABLE invoices (item text)")
    broker = start_broker(linux, "shop", windows, "billing")
    windows.save("billing.py", BILLING)
    linux.save("shop.py", programs("start/tutorial")[1])
    windows.start("ciphermq run billing", DATABASE=database.url).shows(SERVICE_READY)
    shop = linux.start("ciphermq run shop").shows(SERVICE_READY)
    linux.run("python shop.py tea")
    shop.shows("invoice for tea")

    broker.kill()
    linux.run("python shop.py café")
    linux.start("ciphermq server")
    assert shop.shows("invoice for café").stop() == "invoice for tea\ninvoice for café\n"
    until(lambda: database.rows("SELECT item FROM invoices ORDER BY 1") == [("café",), ("tea",)])


@pytest.mark.parametrize("on_windows", ["sender", "receiver"])
def test_the_ready_made_programs_use_a_server_on_linux(tmp_path: Path, on_windows: str) -> None:
    init, serve, receive, send = commands("start/sender-and-receiver", "Send a line")
    (tmp_path / "windows").mkdir()
    with (
        Terminals(tmp_path, {"CIPHERMQ_HTTP__ADDRESS": ""}) as linux,
        WineTerminals(tmp_path / "windows", {}) as windows,
    ):
        linux.run(f"{init} --port {free_port()} --no-passphrase")
        folder = f"ciphermq/identities/{on_windows}_1"
        shutil.copytree(tmp_path / folder, windows.directory / folder)
        sender, receiver = (windows, linux) if on_windows == "sender" else (linux, windows)

        linux.start(serve).shows(BROKER_READY)
        receiving = receiver.start(f"{receive} --count 3").shows("Subscribed to queue")
        (sender.directory / "lines.txt").write_bytes(LINES)
        sender.run(send.removeprefix("echo hello | ").removesuffix("-") + "lines.txt")
        receiving.wait()
    data = receiver.directory / "ciphermq/identities/receiver_1/data"
    received = (data / "received_messages.jsonl").read_bytes()
    messages = [json.loads(line)["message"] for line in received.splitlines()]
    assert messages == ["tea", "café ☕", "before \x1a after"]

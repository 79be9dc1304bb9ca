"""The guide to a server, a sender and a receiver works from an empty directory."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ciphermq._common.limits import V1_WINDOW
from support.user.pages import blocks, commands, section
from support.user.terminals import Terminal, Terminals

pytestmark = pytest.mark.extended

PAGE = "start/sender-and-receiver"
INIT, SERVE, RECEIVE, SEND = commands(PAGE, "Send a line")
SUBSCRIBED = "Subscribed to queue"
NO_HTTP = {"CIPHERMQ_HTTP__ADDRESS": ""}
TYPED = {"CIPHERMQ_PASSPHRASE": "what the reader types"}


@pytest.fixture
def terminals(tmp_path: Path, free_port: int) -> Iterator[Terminals]:
    """An empty directory, after the guide's first command."""
    with Terminals(tmp_path, NO_HTTP) as made:
        printed = made.run(f"{INIT} --port {free_port}", **TYPED)
        assert printed.split("\n  ")[-3:] == [SERVE, RECEIVE, f"{SEND}\n"]
        yield made


def received(directory: Path) -> list[str]:
    path = directory / "data/received_messages.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line)["message"] for line in lines]


def assert_quiet(*programs: Terminal) -> None:
    for each in programs:
        assert not re.search("(?i)warning|error|refused", each.screen), each.screen


def test_four_commands_deliver_a_line_without_a_warning(terminals: Terminals) -> None:
    cat, tail, messages, keys = commands(PAGE, "See what was stored")
    server = terminals.start(SERVE).shows("ciphermq ready on")
    receiver = terminals.start(RECEIVE).shows(SUBSCRIBED)
    sender = terminals.start(SEND)
    sender.wait()
    receiver.shows("Received message").shows("Server confirmed ACK").stop()
    server.stop()
    assert_quiet(server, receiver, sender)
    (line,) = map(json.loads, terminals.run(cat).splitlines())
    assert (line["message"], line["sender"]) == ("hello", "sender_1")
    assert line["message_id"] in terminals.run(tail)

    def complete_rows(command: str) -> set[str]:
        _, file, query = shlex.split(command)
        with closing(sqlite3.connect(terminals.directory / file)) as db:
            return {row[0] for row in db.execute(query) if all(row)}

    assert complete_rows(messages) == {line["message_id"]}
    assert "receiver_1" in complete_rows(keys)


def test_a_followed_file_arrives_once_after_kills_and_rotations(terminals: Terminals) -> None:
    (follow,) = commands(PAGE, "Follow a growing file")
    orders, written = terminals.directory / "orders", []
    directory = terminals.directory / "ciphermq/identities/receiver_1"

    def append_orders() -> None:
        lines = [f"order {len(written) + number}" for number in range(25)]
        written.extend(lines)
        with orders.open("a") as file:
            file.writelines(f"{line}\n" for line in lines)

    terminals.start(SERVE).shows("ciphermq ready on")
    terminals.start(RECEIVE).shows(SUBSCRIBED)
    for is_rotated in (False, False, True):
        append_orders()
        if is_rotated:
            orders.rename(orders.with_name("orders.1"))
            append_orders()
        sender = terminals.start(follow)
        sender.until(lambda: len(received(directory)) >= len(written))
        append_orders()
        sender.until(lambda: len(received(directory)) >= len(written))
        sender.kill()
    assert received(directory) == written


def test_a_later_receiver_and_a_later_sender_take_part(terminals: Terminals) -> None:
    heading, count = "Add a second receiver", V1_WINDOW + 100
    home = terminals.directory / "ciphermq"
    identities, config = home / "identities", home / "server/config.toml"
    server = terminals.start(SERVE, CIPHERMQ_TLS__RELOAD_SECONDS="0.1").shows("ciphermq ready on")
    add, *steps = commands(PAGE, heading)
    for command in (add, *steps, add.replace("receiver_2", "sender_2")):
        terminals.run(shlex.join(["sh", "-c", command]) if " > " in command else command, **TYPED)
    (rule,) = blocks(PAGE, "toml", heading)
    rules = config.read_text().replace('["sender_1"]', '["sender_1", "sender_2"]')
    config.write_text(f"{rules}\n{rule}")
    server.shows("the new access rules now apply")
    shutil.copy(identities / "sender_1/config.json", identities / "sender_2")
    for name, member, added in (
        ("sender_2", "receiver_client_ids", "receiver_2"),
        ("receiver_1", "senders", "sender_2"),
        ("receiver_2", "senders", "sender_2"),
    ):
        values = json.loads((file := identities / name / "config.json").read_text())
        values[member].append(added)
        file.write_text(json.dumps(values))
    names = ("receiver_1", "receiver_2")
    receivers = [
        terminals.start(f"{RECEIVE.replace('receiver_1', name)} --count {count}").shows(SUBSCRIBED)
        for name in names
    ]
    lines = [str(number) for number in range(count)]
    terminals.save("lines.txt", "\n".join([*lines, ""]))
    terminals.run("ciphermq sender --config ciphermq/identities/sender_2/config.json lines.txt")
    for name, receiver in zip(names, receivers, strict=True):
        receiver.wait()
        assert received(identities / name) == lines


def test_each_of_three_machines_needs_only_its_directory(tmp_path: Path, free_port: int) -> None:
    """The server's certificate names only the address by which the clients reach the server."""
    heading = "Use three machines"
    *set_up, init, timer = commands(PAGE, heading)
    rows = re.findall(r"^\| (\w+) \| `(.+)` \| `(.+)` \|$", section(PAGE, heading), re.MULTILINE)
    with ExitStack() as stack:

        def machine(name: str) -> Terminals:
            (tmp_path / name).mkdir()
            return stack.enter_context(Terminals(tmp_path / name, NO_HTTP))

        desk = machine("desk")
        for command in set_up:
            desk.run(command)
        desk.run(f"{init.replace('mq.example.com', '127.0.0.1')} --port {free_port}")
        running = {}
        for name, directory, command in rows:
            there = machine(name)
            shutil.move(desk.directory / directory, there.directory)
            there.save("orders", "tea\ncake\n")
            running[name] = there.start(command)
            if name != "sender":
                running[name].shows("ciphermq ready on" if name == "server" else SUBSCRIBED)
        running["sender"].wait()
        receiver = tmp_path / "receiver/receiver_1"
        running["receiver"].until(lambda: received(receiver) == ["tea", "cake"])
        assert_quiet(*running.values())
        # A test can't install a unit, so it runs the timer's command itself.
        desk.run(timer.replace("service install renewal", "ca renew").removesuffix(" --now"))

"""The guide to a server, a sender and a receiver works from an empty directory."""

from __future__ import annotations

import json
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq._common.limits import V1_WINDOW
from support.user.pages import ROOT, blocks, commands
from support.user.terminals import Terminals

pytestmark = pytest.mark.extended

PAGE = "start/sender-and-receiver"
CONFIGURATION = "Write the configuration"
SECOND = "Add a second receiver"
FILES = {
    "config.toml": blocks(PAGE, "toml", CONFIGURATION)[0],
    "receiver/config.json": blocks(PAGE, "json", CONFIGURATION)[0],
    "sender/config.json": blocks(PAGE, "json", CONFIGURATION)[1],
}


def test_the_guide_has_the_examples_files() -> None:
    for name, text in FILES.items():
        assert (ROOT / "examples/sender_receiver" / name).read_text() == text


def set_up(terminals: Terminals, port: int) -> None:
    for command in commands(PAGE, "Make certificates and keys"):
        terminals.run(command)
    for name, text in FILES.items():
        terminals.save(name, text.replace("7672", str(port)))


def test_the_guide_delivers_three_messages(tmp_path: Path, free_port: int) -> None:
    serve, receive, send, samples = commands(PAGE, "Send three messages")
    cat, tail, messages, keys = commands(PAGE, "See what was stored")
    with Terminals(tmp_path, {"CIPHERMQ_HTTP__ADDRESS": ""}) as terminals:
        set_up(terminals, free_port)
        server = terminals.start(serve).shows("ciphermq ready on")
        receiver = terminals.start(receive).shows("Subscribed to queue")
        terminals.run(send)
        terminals.run(samples)
        receiver.wait()
        server.stop()
        received = [json.loads(line) for line in terminals.run(cat).splitlines()]
        assert received[0]["message"] == "hello"
        ids = {each["message_id"] for each in received}
        assert '"INFO"' in terminals.run(tail)

    def complete_rows(command: str) -> set[str]:
        _, file, query = shlex.split(command)
        with closing(sqlite3.connect(tmp_path / file)) as db:
            return {row[0] for row in db.execute(query) if all(row)}

    assert len(ids) == 3
    assert complete_rows(messages) == ids
    assert complete_rows(keys) == {"receiver_1"}


@pytest.mark.parametrize("section", ["", '"sender": {"batch_delay_ms": 0},'])
def test_two_receivers_get_every_line_with_or_without_the_section_sender(
    tmp_path: Path, free_port: int, section: str
) -> None:
    count = V1_WINDOW + 100
    steps = [command.replace("20000", str(count)) for command in commands(PAGE, SECOND)]
    *preparations, first, second, write, send = steps
    (members,) = blocks(PAGE, "json", SECOND)
    with Terminals(tmp_path, {"CIPHERMQ_HTTP__ADDRESS": ""}) as terminals:
        set_up(terminals, free_port)
        for command in (*preparations, write):
            terminals.run(shlex.join(["sh", "-c", command]) if " > " in command else command)
        file = tmp_path / "sender/config.json"
        replaced = '"receiver_client_ids": ["receiver_1"],'
        file.write_text(file.read_text().replace(replaced, members + section))
        terminals.start(commands(PAGE, "Send three messages")[0]).shows("ciphermq ready on")
        receivers = [terminals.start(each).shows("Subscribed to queue") for each in (first, second)]
        terminals.run(send)
        for receiver in receivers:
            receiver.wait()
    for name in ("receiver", "receiver_2"):
        lines = (tmp_path / name / "data/received_messages.jsonl").read_text().splitlines()
        assert [int(json.loads(line)["message"]) for line in lines] == list(range(1, count + 1))

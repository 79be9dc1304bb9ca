"""The guide to a server, a sender and a receiver works from an empty directory."""

from __future__ import annotations

import json
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from support.pages import ROOT, commands, programs
from support.terminals import Terminals

pytestmark = pytest.mark.extended

PAGE = "sender-and-receiver"
FILES = {
    "config.toml": programs(PAGE, "toml")[0],
    "receiver/config.json": programs(PAGE, "json")[0],
    "sender/config.json": programs(PAGE, "json")[1],
}


def test_the_guide_has_the_examples_files() -> None:
    for name, text in FILES.items():
        assert (ROOT / "examples/sender_receiver" / name).read_text() == text


def test_the_guide_delivers_three_messages(tmp_path: Path, free_port: int) -> None:
    *preparations, serve, receive, send, samples, cat, tail, messages, keys = commands(PAGE)
    with Terminals(tmp_path, {"CIPHERMQ_HTTP__ADDRESS": ""}) as terminals:
        for command in preparations:
            terminals.run(command)
        for name, text in FILES.items():
            terminals.save(name, text.replace("7672", str(free_port)))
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

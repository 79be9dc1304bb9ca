"""``send --json-lines`` answers each line in order, and a caller's id takes effect once."""

from __future__ import annotations

import json
import random
import sqlite3
import subprocess
import sys
import threading
from base64 import encodebytes
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Outbox, Receipts
from ciphermq.cli.main import run
from ciphermq.cli.messages import json_outbox
from ciphermq.cli.messages.json_lines import LONGEST_JSON_LINE
from ciphermq.testing import TemporaryBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

OUTBOX = ["--outbox", "outbox"]
Line = dict[str, Any]
Send = Callable[..., tuple[int, list[Line], str]]


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryBroker]:
    monkeypatch.chdir(tmp_path)
    with TemporaryBroker() as made:
        for name in ("bob", "carol"):
            made.connect_sync(name).register_key()
        for name, value in made.environment("alice").items():
            monkeypatch.setenv(name, value)
        yield made


@pytest.fixture
def send(broker: TemporaryBroker, capfd: pytest.CaptureFixture[str]) -> Send:
    """Run the command on some lines, and return its status, its answers and its standard error."""

    def send(lines: list[Line | bytes], *words: str, to: str = "bob"):
        encoded = (each if isinstance(each, bytes) else json.dumps(each).encode() for each in lines)
        Path("in").write_bytes(b"\n".join(encoded))
        capfd.readouterr()
        status = run(["send", to, "in", "--json-lines", *words])
        out, err = capfd.readouterr()
        printed = map(json.loads, out.splitlines())
        return status, [line for line in printed if "outcome" not in line], err

    return send


class Child:
    """The command as a caller's child process."""

    def __init__(self, stack: ExitStack, *words: str, to: str = "bob") -> None:
        command = [sys.executable, "-m", "ciphermq", "send", to, "--json-lines", *words]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = stack.enter_context(subprocess.Popen(command, **pipes))
        stack.callback(self.process.kill)
        self.outcomes: dict[str, str] = {}

    def ask(self, line: Line, times: int = 1) -> Line:
        """Write a line several times, and return the last answer."""
        self.process.stdin.write((json.dumps(line).encode() + b"\n") * times)
        self.process.stdin.flush()
        return [self._answer() for _ in range(times)][-1]

    def _answer(self) -> Line:
        while "outcome" in (answer := self._read()):
            pass
        return answer

    def outcome(self, message_id: str) -> str:
        while message_id not in self.outcomes:
            self._read()
        return self.outcomes[message_id]

    def _read(self) -> Line:
        line = json.loads(self.process.stdout.readline())
        if "outcome" in line:
            self.outcomes[line["id"]] = line["outcome"]
        return line


@pytest.fixture
def stack(broker: TemporaryBroker) -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def take(broker: TemporaryBroker, count: int, name: str = "bob") -> list[Any]:
    """Receive and ack messages, and reject those that say "bad". Check that no others wait."""
    taken = []
    with broker.connect_sync(name) as client:
        with client.receiver(limit=count) as receiver:
            for message in receiver:
                taken.append(message)
                message.reject("bad") if message.payload == b"bad" else message.ack()
        assert client.queue_info(name)["messages_ready"] == 0
    return taken


@pytest.mark.parametrize("words", [[], OUTBOX], ids=["direct", "outbox"])
def test_each_line_gets_its_answer_and_a_bad_line_stops_nothing(broker, send, words) -> None:
    bad = [
        *(b"", b"text", b"[]", b'{"payload": "\xff"}', b"[" * 100_000, {}, {"payload": 1}),
        {"payload": "a", "payload_base64": "YQ=="},
        {"payload_base64": "*"},
        {"payload": "a", "kye": "1"},
        {"payload": "a", "id": 1.5},
        {"payload": "a", "id": ""},
        {"payload": None},
        {"payload_base64": "é"},
        {"payload": "cut \ud83d"},
        {"payload": "a", "headers": {"n": 1}},
        {"payload": "a", "headers": {"n": "x" * 100_000}},
        {"payload": "x" * (LONGEST_JSON_LINE + 200_000)},
        {"payload": "x" * (1 << 20)} if words else {"payload": "a", "key": "1"},
        {"payload": "a", "key": "1"} if words else {"payload": "a", "id": "1"},
    ]
    lines: list[Line | bytes] = [b'\xef\xbb\xbf{"payload": "", "content_type": null}\r']
    for number, line in enumerate(bad):
        payload = encodebytes(bytes([255, number])).decode()
        lines += [line, {"payload_base64": payload, "headers": {"n": str(number)}}]
    status, answers, said = send(lines, *words, "--ttl", "1h", "-H", "n=none", "-H", "lab=7")
    assert status == 2
    assert f"{len(bad)} of {len(lines)} lines failed. The first was line 2" in said
    assert "surrogate" in answers[lines.index({"payload": "cut \ud83d"})]["message"]
    assert ["error" in answer for answer in answers] == [False] + [True, False] * len(bad)
    messages = take(broker, len(bad) + 1)
    assert [message.id for message in messages] == [answer["id"] for answer in answers[::2]]
    assert [(each.payload, dict(each.headers)) for each in messages] == [
        (b"", {"n": "none", "lab": "7"}),
        *((bytes([255, n]), {"n": str(n), "lab": "7"}) for n in range(len(bad))),
    ]


def test_an_id_takes_effect_once_for_each_destination(broker, send) -> None:
    chance = random.Random(1)
    first_ids: dict[int, str] = {}
    for _ in range(2):
        numbers = [chance.randrange(3000) for _ in range(2500)]
        lines = [{"id": chance.choice([n, str(n)]), "payload": f"SECRET {n}"} for n in numbers]
        for number, answer in zip(numbers, send(lines, *OUTBOX)[1], strict=True):
            assert answer.get("duplicate", False) == (number in first_ids)
            assert first_ids.setdefault(number, answer["id"]) == answer["id"]
    known = {"id": numbers[0], "payload": f"SECRET {numbers[0]}"}
    changes = [{"payload": "other"}, {"headers": {"a": "1"}}, {"key": 1}, {"content_type": "a/b"}]
    answers = send([known | change for change in changes], *OUTBOX)[1]
    assert [answer["error"] for answer in answers] == ["usage"] * 4
    assert send([known], *OUTBOX, to="carol")[1][0].keys() == {"id"}
    assert [message.id for message in take(broker, len(first_ids))] == list(first_ids.values())
    assert b"SECRET" not in Path("outbox").read_bytes()


def test_held_messages_stay_stored_and_the_next_run_sends_them(broker, send) -> None:
    lines = [{"payload": f"{key}{n}", "key": key} for n in range(3) for key in "ab"]
    status, answers, said = send(lines, *OUTBOX, "--confirm-timeout", "1")
    assert (status != 0, len(answers)) == (True, 6)
    assert "4 held by their ordering keys" in said
    taken: list[Any] = []
    (bob := threading.Thread(target=lambda: taken.extend(take(broker, 6)), daemon=True)).start()
    assert send([], *OUTBOX)[0] == 0
    bob.join(TIMEOUT)
    in_order = sorted((message.payload for message in taken), key=lambda payload: payload[0])
    assert in_order == [b"a0", b"a1", b"a2", b"b0", b"b1", b"b2"]


def test_a_full_outbox_holds_the_caller_up(broker, send, monkeypatch) -> None:
    monkeypatch.setattr(json_outbox, "_RECEIPTS", Receipts(max_messages=2))
    taken: list[Any] = []
    bob = threading.Thread(target=lambda: taken.extend(take(broker, 8)), daemon=True)
    monkeypatch.setattr(json_outbox, "warn", lambda _: bob.start())  # only once it is full
    status, answers, said = send([{"payload": "", "key": 1, "id": n} for n in range(8)], *OUTBOX)
    assert (status, len(answers)) == (0, 8), said
    bob.join(TIMEOUT)
    assert [answer["id"] for answer in answers] == [message.id for message in taken]


def test_outcomes_are_printed_also_after_a_kill(broker, stack) -> None:
    child = Child(stack, *OUTBOX, to="bob,carol")
    lines = [{"id": text, "payload": text} for text in ("good", "bad", "cancelled")]
    ids = [child.ask(line)["id"] for line in lines[:2]]
    take(broker, 2)
    take(broker, 2, "carol")
    assert [child.outcome(each) for each in ids] == ["done", "rejected"]
    ids.append(child.ask(lines[2])["id"])
    successor = Child(stack, *OUTBOX, to="bob,carol")  # it starts while the first one still runs
    assert successor.ask(lines[1]) == {"id": ids[1], "duplicate": True}
    assert successor.outcome(ids[1]) == "rejected"
    for each in (child, successor):
        each.process.kill()
        each.process.wait()
    with Outbox("outbox", identity=broker.identity("alice")) as outbox:
        assert outbox.cancel(ids[2]) == 1
    assert Child(stack, *OUTBOX).outcome(ids[2]) == "failed"


def test_outcomes_are_printed_after_their_table_was_pruned(broker, stack) -> None:
    child = Child(stack, *OUTBOX)
    for _ in range(2):
        message_id = child.ask({"payload": "good"})["id"]
        take(broker, 1)
        assert child.outcome(message_id) == "done"
        with closing(sqlite3.connect("outbox")) as database, database:
            database.execute("DELETE FROM ciphermq_outbox_outcome")
    child.process.stdin.close()
    assert child.process.wait(TIMEOUT) == 0


@pytest.mark.long
def test_lines_are_stored_before_the_broker_is_first_reached(broker, stack) -> None:
    broker.stop()
    lines = [{"id": n, "key": n % 2, "payload": str(n)} for n in range(4)]
    killed = Child(stack, *OUTBOX)
    ids = [killed.ask(line)["id"] for line in lines[:3]]
    killed.process.kill()
    child = Child(stack, *OUTBOX)
    assert child.ask(lines[2]) == {"id": ids[2], "duplicate": True}
    ids.append(child.ask(lines[3])["id"])
    child.process.stdin.close()
    broker.start()
    assert sorted(message.id for message in take(broker, 4)) == sorted(ids)
    assert child.process.wait(TIMEOUT) == 0


def test_unread_outcomes_stop_neither_the_relay_nor_a_long_line(broker, stack) -> None:
    child = Child(stack, *OUTBOX)
    child.ask({"payload": ""}, times=2000)  # the outcomes are more than a pipe holds
    child.ask({"payload": "", "key": 1}, times=2)
    take(broker, 2002)  # the last message is sent only after the receipt of the one before
    assert child.outcomes == {}
    assert "id" in child.ask({"payload": "x" * 500_000})


def test_ids_work_through_an_exchange(broker, send) -> None:
    with broker.connect_sync("alice") as alice:
        alice.declare_exchange("alice/events", "fanout")
        alice.register_key()
        alice.bind("alice/events", "alice")
    lines = [{"id": 1, "payload": "a"}] * 2 + [{"key": 1, "payload": "b"}]
    status, (first, second, keyed), _ = send(
        lines, *OUTBOX, "--exchange", "alice/events", to="alice"
    )
    assert (status, second, keyed["error"]) == (2, first | {"duplicate": True}, "usage")
    assert broker.connect_sync("alice").queue_info("alice")["messages_ready"] == 1


@pytest.mark.parametrize("words", [["--whole"], [*OUTBOX, "--queue", "a", "--exchange", "b"]])
def test_a_wrong_option_ends_the_command_before_any_line(send, words) -> None:
    assert send([{"payload": "a"}], *words)[:2] == (2, [])

"""Lines in, lines out, in this process over a real broker: forms, files, ends and refusals."""

from __future__ import annotations

import json
import os
import re
import socket
import sqlite3
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType

import pytest

from ciphermq._common import system
from ciphermq.cli.main import run
from cli.live import broker, deployment, receive, send
from cli.stored import run_json
from support.machine.modes import mode_of
from support.machine.nowhere import NOWHERE
from support.queues.broker import Broker
from support.queues.deployment import make_deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]

__all__ = ["broker", "deployment"]

WILD = b"one\n\ntwo\r\n\xff\xfe\x00\x1b[2J\ra\n" + b"x" * 300_000 + b"\nno end"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "in"
    path.write_bytes(WILD)
    return path


@pytest.fixture
def plain(tmp_path: Path) -> Path:
    path = tmp_path / "in"
    path.write_text("one\n\nthree\n4\n5\n6\n")
    return path


# --- what comes out -------------------------------------------------------------------------------


@pytest.mark.usefixtures("broker")
class TestForms:
    """One input in every output format."""

    def test_raw_output_reproduces_the_sent_file(
        self, file: Path, capfdbinary: pytest.CaptureFixture[bytes]
    ):
        assert send("bob", file) == 0
        capfdbinary.readouterr()
        assert receive("--raw") == 0
        assert capfdbinary.readouterr().out == WILD

    def test_text_output_has_one_line_for_each_message(
        self, tmp_path: Path, capsys: Capture
    ) -> None:
        (tmp_path / "in").write_bytes("é\r\n\nlast".encode())
        assert send("bob", tmp_path / "in") == 0
        capsys.readouterr()
        assert receive() == 0
        assert capsys.readouterr().out == "é\n\nlast\n"

    def test_json_output_has_each_messages_payload_and_metadata(
        self, file: Path, capsys: Capture
    ) -> None:
        words = ["--header", "a=1=2", "-H", "b=", "--content-type", "text/x"]
        assert send("bob", file, *words) == 0
        capsys.readouterr()
        assert receive("--json") == 0
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert len(rows) == 6
        assert [row["id"] for row in rows] == sorted(row["id"] for row in rows)
        first = rows[0]
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", first.pop("sent"))
        del first["id"]
        assert first == {
            "sender": "alice",
            "verified": True,
            "queue": "bob",
            "redeliveries": 0,
            "content_type": "text/x",
            "headers": {"a": "1=2", "b": ""},
            "payload": "one\n",
        }
        assert rows[3]["payload_base64"] == "//4AG1sySg1hCg=="

    def test_receive_writes_json_lines_to_a_private_file(
        self, file: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        assert send("bob", file) == 0
        capsys.readouterr()
        assert receive("--to", tmp_path / "out", "--json") == 0
        assert json.loads(capsys.readouterr().out) == {"received": 6, "duplicates_dropped": None}
        rows = [json.loads(line) for line in (tmp_path / "out").read_text().splitlines()]
        assert [row.get("payload") for row in rows[:3]] == ["one\n", "\n", "two\r\n"]
        assert mode_of(tmp_path / "out") == 0o600

    def test_whole_sends_a_file_as_one_message(self, file: Path, capsys: Capture) -> None:
        assert send("bob", file, "--whole") == 0
        capsys.readouterr()
        assert receive("--json") == 0
        assert len(capsys.readouterr().out.splitlines()) == 1

    def test_an_empty_file_sends_no_message_unless_whole_is_given(
        self, tmp_path: Path, capsys: Capture
    ):
        (tmp_path / "in").touch()
        send_it = ["send", "bob", tmp_path / "in", "-i", "alice"]
        assert run_json(capsys, *send_it)[1]["confirmed"] == 0
        assert run_json(capsys, *send_it, "--whole")[1]["confirmed"] == 1

    def test_a_terminal_cannot_be_steered(self) -> None:
        from ciphermq.cli.messages.formats import Form, renderer

        class Batch:
            payloads = (b"a\tb\x1b[2J\xff\n", b"two\nlines\r\n")
            __len__ = payloads.__len__

        shown = renderer(Form.TEXT, terminal=True)(Batch())  # type: ignore[arg-type]
        assert shown == b"a\tb\\x1b[2J\\xff\ntwo\nlines\n"

    def test_several_receivers_each_get_it(self, file: Path, capsys: Capture) -> None:
        assert run(["keys", "renew", "-i", "admin"]) == 0
        assert send("bob, admin", file) == 0
        capsys.readouterr()
        assert receive("--json") == 0
        assert receive("--json", identity="admin") == 0
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert [row["queue"] for row in rows] == ["bob"] * 6 + ["admin"] * 6


# --- when it ends ---------------------------------------------------------------------------------


@pytest.mark.usefixtures("broker")
class TestEnds:
    """Counts, waits, signals."""

    def test_a_count_takes_no_more(self, plain: Path, capsys: Capture) -> None:
        assert send("bob", plain) == 0
        capsys.readouterr()
        assert run(["receive", "--count", "2", "-i", "bob"]) == 0
        assert capsys.readouterr().out == "one\n\n"
        assert run_json(capsys, "queues", "list", "bob")[1][0]["messages_ready"] == 4

    def test_a_count_that_is_not_reached_exits_with_1(self, plain: Path, capsys: Capture) -> None:
        assert send("bob", plain) == 0
        capsys.readouterr()
        assert receive("--count", "7") == 1
        assert "6 of 7" in capsys.readouterr().err

    def test_receiving_from_another_clients_queue_is_refused(self, capsys: Capture) -> None:
        status, said = run_json(capsys, "receive", "bob", "--wait", "5", "-i", "alice")
        assert (status, said["error"]) == (3, "access-refused")

    @pytest.mark.parametrize("more", [(), pytest.param(("--exec", "cat"), marks=pytest.mark.posix)])
    def test_messages_for_another_receiver_are_reported(
        self, plain: Path, capsys: Capture, more: tuple[str, ...]
    ) -> None:
        assert run(["queues", "declare", "work", "-i", "bob"]) == 0
        assert run(["keys", "renew", "-i", "alice"]) == 0
        assert send("alice", plain, "--queue", "work") == 0
        capsys.readouterr()
        assert receive("work", *more) == 0
        (warning,) = capsys.readouterr().err.splitlines()
        assert " 6 " in warning
        assert "`ciphermq dead list work`" in warning

    def test_a_silent_broker_times_out(self, capsys: Capture) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            url = f"cmq://127.0.0.1:{silent.getsockname()[1]}"
            status, said = run_json(
                capsys, "receive", "-i", "bob", "--url", url, "--timeout", "0.2"
            )
        assert (status, said["error"]) == (4, "tls-failed")
        assert "0.2 s" in said["message"]

    def test_a_missing_queue_is_reported_as_not_found(self, capsys: Capture) -> None:
        status, said = run_json(capsys, "receive", "nowhere", "--wait", "5", "-i", "admin")
        assert (status, said["error"]) == (3, "not-found")


# --- commands -------------------------------------------------------------------------------------


@pytest.mark.usefixtures("broker")
@pytest.mark.posix
class TestExec:
    """`receive --exec`."""

    def test_exec_gets_the_payload_on_stdin_and_metadata_in_variables(
        self, tmp_path: Path, monkeypatch, capsys: Capture
    ):
        (tmp_path / "in").write_bytes(b"pay $(load)\n")
        monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "hush")
        monkeypatch.setenv("CIPHERMQ_IDENTITY_PASSPHRASE", "hush")
        assert send("bob", tmp_path / "in", "-H", "x-$(id)=`v`", "--content-type", "t/x") == 0
        out = tmp_path / "out"
        command = f"cat > {out}; env | grep ^CIPHERMQ_ | sort >> {out}"
        assert receive("--exec", command) == 0
        lines = out.read_text().splitlines()
        assert lines[0] == "pay $(load)"
        variables = dict(line.split("=", 1) for line in lines[1:])
        assert variables["CIPHERMQ_SENDER"] == "alice"
        assert variables["CIPHERMQ_QUEUE"] == "bob"
        assert variables["CIPHERMQ_CONTENT_TYPE"] == "t/x"
        assert variables["CIPHERMQ_REDELIVERIES"] == "0"
        assert variables["CIPHERMQ_HEADER_X___ID_"] == "`v`"
        assert variables["CIPHERMQ_MESSAGE_ID"]
        assert "hush" not in variables.values()
        assert "1 message " in capsys.readouterr().out

    def test_a_command_that_reads_nothing_still_acks_its_message(
        self, tmp_path: Path, capsys: Capture
    ) -> None:
        (tmp_path / "in").write_bytes(b"x" * 500_000)
        assert send("bob", tmp_path / "in") == 0
        status, said = run_json(capsys, "receive", "--exec", "true", "-n", "1", "-i", "bob")
        assert (status, said["received"]) == (0, 1)
        assert run_json(capsys, "queues", "list", "bob")[1][0]["messages_ready"] == 0

    def test_another_status_requeues_the_message(self, tmp_path: Path, capsys: Capture) -> None:
        (tmp_path / "in").write_bytes(b"late\ngood\n")
        assert send("bob", tmp_path / "in") == 0
        out = tmp_path / "out"
        command = f"read x; echo $x $CIPHERMQ_REDELIVERIES >> {out}; test $x$CIPHERMQ_REDELIVERIES"
        capsys.readouterr()
        assert run(["receive", "--exec", f"{command} != late0", "--count", "2", "-i", "bob"]) == 0
        assert out.read_text().splitlines() == ["late 0", "good 0", "late 1"]
        out, err = capsys.readouterr()
        assert out.startswith("2 ")
        assert err.count("status 1") == 1

    def test_a_failed_message_is_not_counted(
        self, broker: Broker, plain: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        assert send("bob", plain) == 0
        capsys.readouterr()
        ran = tmp_path / "ran"
        assert receive("--exec", f"touch {ran}; false", "-n", "1", until=ran.exists) == 1
        out, err = capsys.readouterr()
        assert out.startswith("0 ")
        assert "0 of 1" in err
        broker.run(broker.reaches("bob", 6, 0))

    def test_no_command_runs_beyond_the_count(self, plain: Path, tmp_path: Path, capsys: Capture):
        assert send("bob", plain) == 0
        command = f"cat >> {tmp_path / 'out'}"
        assert receive("--exec", command, "-n", "2", "--prefetch", "100") == 0
        assert (tmp_path / "out").read_text() == "one\n\n"
        assert run_json(capsys, "queues", "list", "bob")[1][0]["messages_ready"] == 4

    def test_exec_with_an_inbox_runs_once_for_each_message(self, tmp_path: Path) -> None:
        (tmp_path / "in").write_bytes(b"one\ntwo\n")
        assert send("bob", tmp_path / "in") == 0
        out = tmp_path / "out"
        words = ["--exec", f"cat >> {out}", "--inbox", tmp_path / "inbox"]
        assert receive(*words) == receive(*words) == 0
        assert out.read_text() == "one\ntwo\n"


# --- usage ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["receive", "--raw", "--json"], "--json"),
        pytest.param(["receive", "--exec", "x", "--raw"], "--exec", marks=pytest.mark.posix),
        pytest.param(["receive", "--exec", "x", "--to", "f"], "--exec", marks=pytest.mark.posix),
        (["receive", "--inbox", "{in}", "--to", "{in}"], "twice"),
        (["send", "bob", "{in}", "--outbox", "{in}"], "twice"),
        (["send", "bob", "f", "-H", "nonsense"], "NAME=VALUE"),
        (["send", "bob", "f", "-H", "a=1", "-H", "a=2"], "twice"),
        (["send", "dead.bob", "{in}", "-i", "alice"], "'dead.bob'"),
        (["send", ",", "{in}", "-i", "alice"], "receivers"),
        (["send", "bob", "{in}", "--queue", "q", "--exchange", "e", "-i", "alice"], "both"),
    ],
)
@pytest.mark.usefixtures("broker")
def test_invalid_options_are_a_usage_error(
    file: Path, capsys: Capture, words: list[str], why: str
) -> None:
    status, said = run_json(capsys, *(word.replace("{in}", str(file)) for word in words))
    assert (status, said["error"]) == (2, "usage")
    assert why in said["message"]


@pytest.mark.parametrize("name", ["missing", "."])
@pytest.mark.usefixtures("broker")
def test_an_unreadable_input_is_named(tmp_path: Path, capsys: Capture, name: str) -> None:
    status, said = run_json(capsys, "send", "bob", tmp_path / name, "-i", "alice")
    assert (status, said["error"]) == (2, "usage")
    assert str(tmp_path / name) in said["message"]


# --- an unavailable broker ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words", [["send", "bob", "{in}", "-i", "alice"], ["receive", "-i", "bob"], ["queues"]]
)
@pytest.mark.usefixtures("deployment")
def test_an_unreachable_broker_is_reported_as_connect_failed(
    file: Path, capsys: Capture, words: list[str]
) -> None:
    no_wait = [] if words == ["queues"] else ["--wait-for-broker", "0"]
    given = [word.replace("{in}", str(file)) for word in words]
    status, said = run_json(capsys, *given, *no_wait)
    assert (status, said["error"]) == (4, "connect-failed")


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        (["send", "bob", "{in}", "-i", "alice", "--confirm-timeout", "0.3"], "0.3"),
        (["send", "bob", "{in}", "-i", "alice", "--wait-for-broker", "0.2"], "0.2"),
        (["receive", "-i", "bob", "--idle-timeout", "0.3"], "0.3"),
        (["receive", "-i", "bob", "--wait-for-broker", "0.2"], "0.2"),
    ],
)
@pytest.mark.usefixtures("deployment")
def test_an_unavailable_broker_is_reported_at_once_and_at_the_end(
    file: Path, capsys: Capture, words: list[str], limit: str
) -> None:
    assert run([word.replace("{in}", str(file)) for word in words]) == 4
    waiting, failed = capsys.readouterr().err.splitlines()
    assert f"{limit} s" in waiting
    assert NOWHERE in waiting
    assert NOWHERE in failed


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (f"cmq://{'.'.join(['nowhere' * 8] * 6)}", (4, "host-unknown")),  # longer than a name is
        ("http://localhost", (2, "usage")),
        ("cmq://two..dots", (2, "usage")),
    ],
)
@pytest.mark.usefixtures("deployment")
def test_a_wrong_address_is_not_waited_for(
    file: Path, capsys: Capture, url: str, expected: tuple[int, str]
) -> None:
    for words in (["send", "bob", file, "-i", "alice"], ["receive", "-i", "bob"]):
        status, said = run_json(capsys, *words, "--url", url)
        assert (status, said["error"]) == expected


@pytest.mark.usefixtures("broker")
def test_a_broker_of_another_ca_is_not_waited_for(
    tmp_path: Path, file: Path, capsys: Capture
) -> None:
    foreign = make_deployment(tmp_path / "other", ["alice"])
    for words in (["send", "bob", file], ["receive"]):
        status, said = run_json(capsys, *words, "-i", foreign.identity("alice"))
        assert (status, said["error"]) == (4, "tls-failed")


# --- a broker that takes nothing ------------------------------------------------------------------


@pytest.mark.parametrize("more", [(), ("--outbox", "{outbox}")])
@pytest.mark.usefixtures("broker")
def test_a_send_that_times_out_on_a_full_queue_names_the_queue(
    plain: Path, tmp_path: Path, capsys: Capture, more: tuple[str, ...]
) -> None:
    assert run(["queues", "declare", "small", "--max-messages", "1", "-i", "bob"]) == 0
    assert run(["send", "bob", str(plain), "--queue", "small", "-i", "alice"]) == 0
    words = [word.replace("{outbox}", str(tmp_path / "outbox")) for word in more]
    status, said = run_json(
        capsys,
        "send",
        "bob",
        plain,
        "--queue",
        "small",
        "--confirm-timeout",
        "0.72",
        *words,
        "-i",
        "alice",
    )
    assert (status, said["error"]) == (3, "queue-full")
    assert re.search(r"0\.72 s.*'small'", said["message"])


@pytest.mark.usefixtures("broker")
def test_sending_to_an_unknown_receiver_fails(file: Path, capsys: Capture) -> None:
    file.write_text("text\n")
    status, said = run_json(capsys, "send", "carol", file, "-i", "alice")
    assert (status, said["error"]) == (5, "unknown-receiver")


@pytest.mark.usefixtures("broker")
def test_a_line_too_long_says_what_was_sent(tmp_path: Path, capsys: Capture) -> None:
    (tmp_path / "in").write_bytes(b"fine\n" * 3000 + b"x" * 1_100_000)
    assert send("bob", tmp_path / "in") == 2
    said = capsys.readouterr().err
    assert "line 3001 " in said
    assert re.search(r"\d+ messages confirmed", said)


# --- pipes ----------------------------------------------------------------------------------------


@pytest.fixture
def fifo(tmp_path: Path) -> Path:
    path = tmp_path / "fifo"
    os.mkfifo(path)
    return path


def written_to(fifo: Path, write: Callable[[int], None]) -> threading.Thread:
    """A writer in a thread: opening waits for the reader."""

    def work() -> None:
        descriptor = os.open(fifo, os.O_WRONLY)
        try:
            write(descriptor)
        except BrokenPipeError:
            pass
        finally:
            os.close(descriptor)

    thread = threading.Thread(target=work)
    thread.start()
    return thread


@pytest.mark.posix
def test_a_pipes_line_goes_when_it_is_written(broker: Broker, fifo: Path, capsys: Capture) -> None:
    arrived = threading.Event()

    def write(descriptor: int) -> None:
        os.write(descriptor, b"first\nhal")
        while not (info := broker.engine.queue("bob")) or not info.messages_ready:
            arrived.wait(0.01)
        os.write(descriptor, b"f\nlast")

    writer = written_to(fifo, write)
    assert send("bob", fifo) == 0
    writer.join()
    capsys.readouterr()
    assert receive() == 0
    assert capsys.readouterr().out == "first\nhalf\nlast\n"


@pytest.mark.usefixtures("broker")
@pytest.mark.posix
def test_a_pipes_lines_go_in_bulk(fifo: Path, capsys: Capture) -> None:
    """Counted and not timed: to send each line by itself takes 30 calls for a line."""
    count, calls = 20_000, 0

    def write(descriptor: int) -> None:
        os.write(descriptor, b"a line\n" * count)

    writer = written_to(fifo, write)

    def called(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    former = sys.getprofile()
    sys.setprofile(called)
    try:
        status = send("bob", fifo)
    finally:
        sys.setprofile(former)
    writer.join()
    assert status == 0
    assert f"{count} messages confirmed" in capsys.readouterr().out
    assert calls < 10 * count


@pytest.mark.usefixtures("broker")
@pytest.mark.posix
def test_a_refusal_is_reported_before_the_pipe_ends(fifo: Path, capsys: Capture) -> None:
    told = threading.Event()
    was_told: list[bool] = []

    def write(descriptor: int) -> None:
        os.write(descriptor, b"line\n")
        was_told.append(told.wait(TIMEOUT))

    writer = written_to(fifo, write)
    status, said = run_json(capsys, "send", "carol", fifo, "-i", "alice")
    told.set()
    writer.join()
    assert was_told == [True]
    assert (status, said["error"]) == (5, "unknown-receiver")


# --- outbox and inbox -----------------------------------------------------------------------------


@pytest.mark.usefixtures("broker")
class TestExactlyOnce:
    """`send --outbox` and `receive --inbox --to`, when nothing is killed."""

    def test_the_same_command_again_sends_nothing(
        self, file: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        words = ["send", "bob", file, "--outbox", tmp_path / "outbox", "-i", "alice"]
        assert run_json(capsys, *words)[1]["confirmed"] == 6
        status, said = run_json(capsys, *words)
        assert (status, said["messages"], said["confirmed"]) == (0, 6, 0)
        with file.open("ab") as grown:
            grown.write(b" of line\nmore\n")
        assert run_json(capsys, *words)[1]["confirmed"] == 2
        assert receive("--raw", "--to", tmp_path / "out", "--inbox", tmp_path / "inbox") == 0
        assert (tmp_path / "out").read_bytes() == WILD + b" of line\nmore\n"
        assert (
            run(["send", "bob", str(file), "--outbox", str(tmp_path / "outbox"), "-i", "alice"])
            == 0
        )
        assert capsys.readouterr().out.split()[-1] == "8"

    @pytest.mark.parametrize(
        ("content", "why"),
        [
            (b"ONE" + WILD[3:] + b"more", "different"),
            (WILD[:-1] + b"D" + b"more", "different"),
            (WILD[:-1], f"byte {len(WILD)}"),
        ],
    )
    def test_another_input_is_not_taken_for_the_same(
        self, file: Path, tmp_path: Path, capsys: Capture, content: bytes, why: str
    ) -> None:
        words = ["send", "bob", file, "--outbox", tmp_path / "outbox", "-i", "alice"]
        assert run_json(capsys, *words)[0] == 0
        file.write_bytes(content)
        status, said = run_json(capsys, *words)
        assert (status, said["error"]) == (6, "store")
        assert why in said["message"]
        assert "--outbox" in said["message"]

    def test_an_outbox_keeps_headers_and_takes_several_inputs(
        self, file: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        other = tmp_path / "other"
        other.write_text("x\n")
        for each in (file, other):
            words = [each, "--outbox", tmp_path / "outbox", "-H", f"from={each.name}"]
            assert send("bob", *words) == 0
        capsys.readouterr()
        assert receive("--json") == 0
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert [row["headers"]["from"] for row in rows] == ["in"] * 6 + ["other"]

    @pytest.mark.posix
    def test_an_outbox_sends_only_the_new_lines_of_a_repeated_pipe(
        self, fifo: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        words = ["send", "bob", fifo, "--outbox", tmp_path / "outbox", "-i", "alice"]
        for content, confirmed in ((b"a\nb\n", 2), (b"a\nb\nc\n", 1)):
            writer = written_to(fifo, lambda fd, data=content: os.write(fd, data) and None)
            status, said = run_json(capsys, *words)
            writer.join()
            assert (status, said["confirmed"]) == (0, confirmed)

    def test_what_cannot_be_sent_stays_in_the_outbox(
        self, file: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        file.write_text("text\n" * 6)
        words = ["send", "carol", file, "--outbox", tmp_path / "outbox", "-i", "alice"]
        status, said = run_json(capsys, *words)
        assert (status, said["error"]) == (5, "unknown-receiver")
        with sqlite3.connect(tmp_path / "outbox") as database:
            query = "SELECT sum(count) FROM ciphermq_outbox_waiting"
            assert database.execute(query).fetchone() == (6,)

    def test_lines_of_a_run_without_the_inbox_stay(
        self, file: Path, tmp_path: Path, capsys: Capture
    ) -> None:
        out = tmp_path / "out"
        out.write_bytes(b"mine before\n")
        inbox = ["--inbox", tmp_path / "inbox"]
        for words in (inbox, [], inbox):
            assert send("bob", file) == receive("--raw", "--to", out, *words) == 0
        assert out.read_bytes() == b"mine before\n" + 3 * WILD
        assert str(12 + len(WILD)) in capsys.readouterr().err

    def test_one_file_has_one_writer(self, tmp_path: Path, capsys: Capture) -> None:
        with (tmp_path / "out").open("wb") as held:
            system.flock(held.fileno(), system.LOCK_EX)
            for words in ([], ["--inbox", tmp_path / "inbox"]):
                assert receive("--to", tmp_path / "out", *words) == 6
                assert "`ciphermq receive`" in capsys.readouterr().err

    def test_one_inbox_can_write_to_two_files(self, file: Path, tmp_path: Path) -> None:
        inbox = ["--inbox", tmp_path / "inbox", "--raw", "--to"]
        assert send("bob", file) == receive(*inbox, tmp_path / "a") == 0
        assert send("bob", file) == receive(*inbox, tmp_path / "b") == 0
        assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes() == WILD

    @pytest.mark.posix
    def test_a_full_disk_loses_nothing(self, file: Path, tmp_path: Path, capsys: Capture) -> None:
        assert send("bob", file) == 0
        assert receive("--raw", "--to", "/dev/full") in (1, 6)
        assert "/dev/full" in capsys.readouterr().err
        assert run_json(capsys, "queues", "list", "bob")[1][0]["messages_ready"] == 6

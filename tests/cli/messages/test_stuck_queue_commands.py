"""``queues pause`` and ``resume``; ``dead show``, and commands on one dead letter."""

from __future__ import annotations

import pytest

from ciphermq import Outbox, sync
from ciphermq.cli.main import run
from ciphermq.protocol import ids
from cli.live import broker, deployment
from cli.stored import run_json

Capture = pytest.CaptureFixture[str]

__all__ = ["broker", "deployment"]

pytestmark = [pytest.mark.usefixtures("broker"), pytest.mark.extended]


def test_a_queue_is_paused_and_resumed(capsys: Capture) -> None:
    assert run(["queues", "pause", "bob", "-i", "alice"]) != 0
    assert run(["queues", "pause", "bob"]) == run(["queues"]) == 0
    assert "inbox (paused)" in capsys.readouterr().out
    with sync.connect(identity="bob") as bob:
        bob.sender("bob").send("waits")
        assert bob.fetch("bob") == []
        assert run(["queues", "resume", "bob"]) == 0
        (message,) = bob.fetch("bob")
        _, info = run_json(capsys, "queues", "show", "bob")
        assert (info["paused"], info["oldest_ms"]) == (False, 0)
        assert info["oldest_message_ms"] == message.origin.published_ms


def test_one_dead_letter_is_shown_dropped_and_redriven(capsys: Capture) -> None:
    assert run_json(capsys, "dead", "show", "bob", "-i", "bob") == (0, [])
    with sync.connect(identity="bob") as bob:
        bob.sender("bob").send_many(["good", "\x1b[2Jbad", b"\xff", "stays"])
        good, *others = bob.fetch("bob", 4)
        good.ack()
        for message in others:
            message.reject()
    bad, binary, stays = (message.id for message in others)
    assert run(["dead", "list", "bob"]) == 0
    lines = capsys.readouterr().out.splitlines()[1:]
    assert [line.split()[0] for line in lines] == [bad, binary, stays]
    assert run(["dead", "show", "bob"]) == 2
    assert "--identity" in capsys.readouterr().err
    assert run(["dead", "show", "bob", bad, "-i", "bob"]) == 0
    shown = capsys.readouterr().out
    assert "[2Jbad" in shown
    assert "\x1b" not in shown
    _, letters = run_json(capsys, "dead", "show", "bob", "-n", "2", "-i", "bob")
    assert [each.get("payload_base64") for each in letters] == [None, "/w=="]
    assert run(["dead", "redrive", "bob", ""]) == 2, "an unset variable must not mean all"
    assert run(["dead", "redrive", "bob", good.id]) == 3
    assert run(["dead", "drop", "bob", binary, "--yes"]) == 0
    assert "`ciphermq outbox cancel`" in capsys.readouterr().err
    _, done = run_json(capsys, "dead", "redrive", "bob", bad)
    assert (done["messages"], done["left"]) == (1, 1)
    assert run_json(capsys, "dead", "list", "bob")[1][0]["broker_ids"] == [stays]


def test_a_dead_letter_whose_key_is_lost_is_not_reported_as_gone(
    deployment, tmp_path, capsys: Capture
) -> None:
    with (
        Outbox(tmp_path / "outbox.db", identity=deployment.load("alice")) as outbox,
        sync.connect(identity="alice") as alice,
        sync.connect(identity="bob") as bob,
    ):
        wanted = outbox.add("unreadable soon", to="bob")
        alice.drain(outbox)
        bob.fetch("bob", 1)[0].reject()
    deployment.identity("bob").rename(tmp_path / "bob.lost")
    assert run(["identity", "add", "bob", "--replace", "--no-passphrase"]) == 0
    assert run(["dead", "drop", "bob", wanted, "--yes", "-i", "bob"]) == 3
    assert "`ciphermq dead list dead.bob`" in capsys.readouterr().err
    _, (row,) = run_json(capsys, "dead", "list", "dead.bob")
    assert run(["dead", "drop", "bob", *row["broker_ids"], "--yes", "-i", "bob"]) == 0


def test_a_decoy_under_an_outboxs_id_does_not_hide_the_real_dead_letter(
    deployment, tmp_path, monkeypatch, capsys: Capture
) -> None:
    with (
        Outbox(tmp_path / "outbox.db", identity=deployment.load("alice")) as outbox,
        sync.connect(identity="alice") as alice,
        sync.connect(identity="bob") as bob,
    ):
        wanted = outbox.add("real", to="bob")
        alice.drain(outbox)
        with monkeypatch.context() as forger:
            forger.setattr(ids, "new_batch_id", lambda _: ids.batch_of(wanted))
            bob.sender("bob").send("decoy")
        for _ in range(2):
            (message,) = bob.fetch("bob", 1)
            message.reject()

    def dead_letters() -> dict[str, list[str]]:
        _, rows = run_json(capsys, "dead", "list", "bob")
        return {row["sender"]: row["broker_ids"] for row in rows}

    before = dead_letters()
    (real,) = before["alice"]
    assert before["bob"] == [wanted]
    for command, *options in (["show"], ["redrive"], ["drop", "--yes"]):
        assert run(["dead", command, "bob", wanted, *options, "-i", "bob"]) == 2
        assert f"{real} from alice, {wanted} from bob" in capsys.readouterr().err
    assert dead_letters() == before
    assert run(["dead", "drop", "bob", real, "--yes", "-i", "bob"]) == 0
    assert dead_letters() == {"bob": [wanted]}
    assert run(["dead", "drop", "bob", wanted, "--yes", "-i", "bob"]) == 0

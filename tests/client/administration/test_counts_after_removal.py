"""A queue's count is current after a command that removes messages from it, on a cluster too."""

from __future__ import annotations

import pytest

from ciphermq import sync
from ciphermq.cli.main import run
from cli.stored import run_json
from support.queues.background import background_broker
from support.rabbit.rabbitmq import wait_until

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]


def test_counts_are_right_after_a_redrive_a_drop_and_a_purge(
    deployment, engine, monkeypatch, capsys
):
    with (
        background_broker(deployment, on=engine) as broker,
        sync.connect(broker.url, identity=deployment.identity("bob")) as bob,
    ):
        monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        assert run(["keys", "renew", "--identity", "bob"]) == 0

        def count(queue):
            return bob.queue_info(queue)["messages_ready"]

        def first_id():
            return run_json(capsys, "dead", "list", "bob")[1][0]["broker_ids"][0]

        with bob.receiver(senders=["bob"]) as receiver:
            for number in range(4):
                bob.sender("bob").send(str(number))
                next(iter(receiver)).reject("not-yet")
        wait_until(lambda: count("dead.bob") == 4)
        assert run_json(capsys, "dead", "redrive", "bob", first_id())[1]["left"] == 3
        assert run(["dead", "drop", "bob", first_id(), "--yes"]) == 0
        assert count("dead.bob") == 2
        assert run_json(capsys, "dead", "redrive", "bob", "--count", "1")[1]["left"] == 1
        assert run(["dead", "redrive", "bob"]) == 0
        assert "still there" not in capsys.readouterr().out
        wait_until(lambda: count("bob") == 3)
        assert run(["purge", "bob", "--yes"]) == 0
        assert count("bob") == 0

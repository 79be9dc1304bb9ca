"""``ciphermq dead`` with a subscriber's name says which of its topics have dead letters."""

from __future__ import annotations

import pytest

from ciphermq import sync
from ciphermq.cli.main import run
from support.queues.background import background_broker
from support.rabbit.rabbitmq import wait_until

pytestmark = pytest.mark.extended

QUEUE = "bob/topic:orders"


def test_commands_on_an_inbox_name_the_topics_with_dead_letters(deployment, monkeypatch, capsys):
    def notes():
        capsys.readouterr()
        for command in ("list", "show", "redrive"):
            assert run(["dead", command, "bob", "--identity", "bob"]) == 0
        return capsys.readouterr().err.count(f"name {QUEUE}")

    with (
        background_broker(deployment) as broker,
        sync.connect(broker.url, identity=deployment.identity("bob")) as bob,
    ):
        monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        assert run(["keys", "renew", "--identity", "bob"]) == 0
        bob.declare_queue(QUEUE)
        with bob.receiver(queue=QUEUE, senders=["bob"]) as receiver:
            bob.sender("bob", queue=QUEUE).send("x")
            next(iter(receiver)).reject("not-yet")
        wait_until(lambda: any(row["messages_ready"] for row in bob.rows("queues", "dead.")))
        assert notes() == 3
        assert run(["dead", "redrive", QUEUE]) == 0
        assert notes() == 0

"""In uWSGI's master, an ack returns only after the broker has confirmed it."""

from __future__ import annotations

import pytest
from kombu_connections import ACCEPT, SOON, Connect

from ciphermq._common.process import uwsgi
from ciphermq.server.engine.embedded import journal_store
from kombu import Consumer, Producer, Queue


@pytest.mark.parametrize("no_ack", [False, True], ids=["explicit ack", "automatic ack"])
def test_the_broker_has_confirmed_an_ack_before_the_import_goes_on(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, no_ack: bool
) -> None:
    monkeypatch.setattr(journal_store, "ACK_WAIT", 2 * uwsgi._MOST_CHECKS * uwsgi._QUIET)
    connection, queue, received = connect(), Queue("jobs"), []
    Producer(connection).publish("job", routing_key="jobs", declare=[queue])
    link = connection.connection.link

    def take(body, message) -> None:
        received.append(body)
        if not no_ack:
            message.ack()

    with Consumer(connection, [queue], callbacks=[take], accept=ACCEPT, no_ack=no_ack):
        with monkeypatch.context() as in_master:
            in_master.setattr(uwsgi, "will_fork_without_hooks", lambda: True)
            in_master.setattr(uwsgi, "_ANSWER_WAIT", 10.0)  # a busy machine may need longer
            connection.drain_events(timeout=SOON)
        assert received == ["job"]
        assert link.client._context.connection.current._acks_confirmed == 1

"""A database that has outlived its deployment, as between two tests."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from ciphermq import Receipts, Service
from ciphermq.client.database.operations import query
from ciphermq.errors import UsageError
from ciphermq.testing import TemporaryBroker
from support.services import place
from support.waiting import until


def count(service, table):
    return service._database.read(query(f"SELECT count(*) FROM ciphermq_outbox_{table}"))[0][0]


def numbers(client):
    return [json.loads(each.payload)["id"] for each in client.fetch()]


def leave_rows(where):
    """Leave rows for `ledger` in each state: sent, held, sealed and waiting."""
    service = Service("billing", database="unused.db")
    with TemporaryBroker() as broker:
        ledger = broker.connect_sync("ledger")
        broker.run(service, database=where)
        place(service, -1, -2, to="ledger", key="shared")
        broker.wait_until_idle()
        ledger.update_queue("ledger", max_messages=1)
        place(service, -3, to="ledger", receipts=False)
        until(lambda: count(service, "sealed"))
        place(service, *range(-300, -3), to="ledger")


def test_rows_of_another_deployment_hold_up_only_their_own_key(where, caplog):
    leave_rows(where)
    service = Service("billing", database="unused.db")
    with TemporaryBroker() as broker:
        ledger = broker.connect_sync("ledger")
        broker.run(service, database=where)
        place(service, 1, to="ledger")
        place(service, 2, to="ledger", key="other")
        broker.wait_until_idle()
        assert numbers(ledger) == [1, 2]
        place(service, 3, to="ledger", key="shared")
        with pytest.raises(UsageError, match="cancel-foreign"):
            broker.wait_until_idle()
        assert "ciphermq outbox cancel-foreign" in caplog.text

        command = [sys.executable, "-m", "ciphermq", "outbox", "cancel-foreign", where]
        command += ["--identity", broker.identity("billing")]
        unasked = subprocess.run(command, input="", capture_output=True, text=True)
        assert "300 messages" in unasked.stderr
        assert count(service, "waiting") == 303
        assert "300 messages" in subprocess.check_output([*command, "--yes"], text=True)
        broker.wait_until_idle()
        assert numbers(ledger) == [3]
        assert count(service, "waiting") == 3


def test_a_message_behind_rows_of_another_deployment_is_sent_again(where):
    leave_rows(where)
    service = Service("billing", database="unused.db", receipts=Receipts(resend_after=0.2))
    with TemporaryBroker() as broker:
        broker.identity("ledger")
        broker.run(service, database=where)
        (sent,) = place(service, 1, to="ledger")
        until(lambda: service.state(sent).attempts > 1)
        assert count(service, "waiting") == 301


def test_a_web_server_sends_in_the_deployment_that_has_replaced_its_own(where, tmp_path):
    identity = tmp_path / "identity"
    web = Service("billing", database=where, identity=identity)
    for number in (1, 2):
        with TemporaryBroker() as broker:
            ledger = broker.connect_sync("ledger")
            shutil.copytree(broker.identity("billing"), identity)
            place(web, number, to="ledger")
            broker.run(Service("billing", database="unused.db"), database=where)
            broker.wait_until_idle()
            assert numbers(ledger) == [number]
        shutil.rmtree(identity)

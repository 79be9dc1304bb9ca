"""A database that has outlived its deployment, as between two tests."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq import Identity, Receipts, Service
from ciphermq.database.operations import query
from ciphermq.errors import UsageError
from ciphermq.testing import TemporaryBroker
from support.queues.services import place
from support.waiting import until

pytestmark = pytest.mark.extended


def count(service, table):
    return service._database.read(query(f"SELECT count(*) FROM ciphermq_outbox_{table}"))[0][0]


def numbers(client):
    return sorted(json.loads(each.payload)["id"] for each in client.fetch(messages=1000))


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


@pytest.mark.long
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
        named = where if Path(where).is_absolute() else '"$DATABASE_URL"'
        assert f"ciphermq outbox cancel-foreign {named} --identity" in caplog.text

        url = f"sqlite:///{where}" if Path(where).is_absolute() else where
        command = [sys.executable, "-m", "ciphermq", "outbox", "cancel-foreign", url]
        wrong = [*command, "--identity", broker.identity("ledger")]
        mistaken = subprocess.run(wrong, input="", capture_output=True, text=True)
        assert "is ledger. Discard 303 messages of billing, for good?" in mistaken.stderr
        command += ["--identity", broker.identity("billing")]
        unasked = subprocess.run(command, input="", capture_output=True, text=True)
        assert "300 messages of billing in another deployment" in unasked.stderr
        assert count(service, "waiting") == 303
        assert "300 messages" in subprocess.check_output([*command, "--yes"], text=True)
        broker.wait_until_idle()
        assert numbers(ledger) == [3]
        assert count(service, "waiting") == 3


@pytest.mark.long
def test_a_message_behind_rows_of_another_deployment_is_sent_again(where):
    leave_rows(where)
    service = Service("billing", database="unused.db", receipts=Receipts(resend_after=0.2))
    with TemporaryBroker() as broker:
        broker.identity("ledger")
        broker.run(service, database=where)
        (sent,) = place(service, 1, to="ledger")
        until(lambda: service.state(sent).attempts > 1)
        assert count(service, "waiting") == 301


@pytest.mark.long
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


async def test_a_relay_that_has_outlived_its_deployment_skips_its_former_rows(where, tmp_path):
    async with TemporaryBroker() as former:
        identity = Identity.load(shutil.copytree(former.identity("billing"), tmp_path / "identity"))
    web = Service("billing", database=where, identity=identity)
    await asyncio.to_thread(place, web, 1, to="ledger")
    shutil.rmtree(identity.path)
    async with TemporaryBroker() as broker:
        broker.identity("ledger")
        shutil.copytree(broker.identity("billing"), identity.path)
        (sent,) = await asyncio.to_thread(place, web, 2, to="ledger")
        async with web.lifespan(url=broker.url):
            await asyncio.to_thread(until, lambda: web.state(sent).status == "sent")
    assert count(web, "waiting") == 2

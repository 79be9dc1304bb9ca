"""The guide's code runs, and its own test passes."""

import os
import subprocess
import sys
from types import ModuleType

import pytest

from support.queues.services import invoices, place
from support.user.pages import programs
from support.waiting import until

pytestmark = pytest.mark.extended

PAGE = "services/service"
(BILLING,) = programs(PAGE, heading="Handle messages")


@pytest.mark.long
def test_the_guides_test_passes_in_an_empty_project(tmp_path):
    (tmp_path / "billing.py").write_text(BILLING)
    (tmp_path / "test_billing.py").write_text(*programs(PAGE, heading="Test it"))
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    command = [sys.executable, "-m", "pytest", "--basetemp", "temporary"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_the_guides_transactions_send_their_messages(tmp_path, broker, monkeypatch):
    monkeypatch.setitem(sys.modules, "guide", guide := ModuleType("guide"))
    senders = programs(PAGE, heading="Send from any transaction", subsections=True)
    exec("".join([BILLING, *senders]), vars(guide))
    broker.run(guide.service, database=tmp_path / "billing.db")
    broker.connect_sync("shop").sender("billing").send('{"id": 1}')
    guide.remind(1)
    broker.wait_until_idle()
    texts = {each.text for each in broker.connect_sync("shop").fetch(messages=9)}
    assert texts == {'{"invoice":1}', '{"reminder":1}'}
    guide.remind_later(2)
    admin = broker.connect_sync("admin")
    until(lambda: admin.queue_info("shop")["messages_delayed"] == 1)


def test_the_guides_batch_handler_bills_every_order(file, broker, shop):
    (code,) = programs("services/transactions", heading="Work off a backlog faster")
    exec(code, names := {})
    broker.run(names["service"], database=file)
    place(shop, *range(70))
    broker.wait_until_idle()
    assert invoices(names["service"]) == list(range(70))


def test_the_first_example_of_a_transaction_stores_its_invoice_and_its_message(file, broker):
    (code,) = programs("services/transactions", heading="A handler's transaction")
    exec(code, names := {})
    broker.run(names["service"], database=file)
    shop = broker.connect_sync("shop")
    shop.sender("billing").send('{"id": 1}')
    broker.wait_until_idle()
    assert invoices(names["service"]) == [1]
    assert [each.text for each in shop.fetch(messages=1)] == ['{"invoice":1}']


def test_the_first_example_of_a_payload_type_gets_a_date(file, broker, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "guide", guide := ModuleType("guide"))
    exec(*programs("services/payloads", heading="Payload types"), vars(guide))
    broker.run(guide.service, database=file)
    broker.connect_sync("shop").sender("billing").send('{"id": 1, "due": "2030-03-01"}')
    broker.wait_until_idle()
    assert "order 1 is due in 2030" in capsys.readouterr().out

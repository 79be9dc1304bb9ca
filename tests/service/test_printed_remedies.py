"""A printed command repairs the stuck key that it names, and harms no other message or receiver.

The shop books on two accounts, for two subscribers. Both reject the first booking of each account.
"""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from ciphermq import Receipts, Service
from ciphermq._common.clock import now_ms
from ciphermq.cli.main import run
from ciphermq.cli.messages.outbox import _open
from ciphermq.cli.messages.outbox_hints import after_cancel
from ciphermq.client.outbox import outcomes
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.recovery.cancelling import SentCopy
from ciphermq.client.outbox.relay import follower_rows
from ciphermq.client.receiving.calls import series
from ciphermq.database.address import without_passwords
from ciphermq.errors import NoReceipt
from ciphermq.protocol import ids
from support.user.printed_commands import paste, printed
from support.waiting import until

ROOT = Path(__file__).resolve().parents[2]
SUBSCRIBERS = ("billing", "mail")
QUEUE = "billing/topic:bookings"
MAIL_QUEUE = "mail/topic:bookings"


class Ledgers:
    def __init__(self, broker, where, directory, capsys):
        self.broker = broker
        self.where = str(where)
        self.is_broken = True
        self.admin = broker.connect_sync("admin")
        self._capsys = capsys
        self._subscribers = {name: self._subscriber(name, directory) for name in SUBSCRIBERS}
        self.shop = Service("shop", database="unused.db", receipts=Receipts(resend_after=3600))
        broker.run(self.shop, database=where)

    def _subscriber(self, name, directory):
        service = Service(name, database="unused.db")
        service.on_start(lambda db: db.execute("CREATE TABLE ledger (booking text)"))

        @service.handler(senders="shop", topic="bookings")
        def book(booking: str, db, message):
            if self.is_broken and booking.endswith("1"):
                message.reject("bug")
            else:
                db.execute("INSERT INTO ledger VALUES (?)", [booking])

        self.broker.run(service, database=directory / f"{name}-ledger.db")
        return service

    def book(self, *bookings):
        options = {"to": SUBSCRIBERS, "topic": "bookings", "on_reject": "hold"}
        with self.shop.transaction() as db:
            return [self.shop.send(db, each, key=each[0], **options) for each in bookings]

    def reject_both_accounts(self):
        """Return the id of the first booking of the account a."""
        first, *_ = self.book("a1", "a2", "b1", "b2")
        self.until_rejected(keys=4)
        self.is_broken = False
        return first

    def until_rejected(self, keys):
        until(lambda: self.command("outbox", "status", self.where).count("(rejected)") == keys)
        until(lambda: self.dead_letters() > 0)

    def command(self, *words):
        self._capsys.readouterr()
        assert run(list(words)) == 0
        return self._capsys.readouterr().out

    def paste(self, command):
        self._capsys.readouterr()
        assert paste(command) == 0
        return self._capsys.readouterr().out

    def hint(self, message_id, beginning):
        """Return the command that `outbox status` prints for billing's copy of a message."""
        sections = self.command("outbox", "status", self.where).split(" behind ")
        (own,) = (it for it in sections if it.startswith(message_id) and "for billing:" in it)
        (command,) = printed(own, beginning)
        return command

    def dead_letters(self, queue=QUEUE):
        rows = json.loads(self.command("dead", "list", "--json"))
        return sum(row["messages_ready"] for row in rows if row["name"] == f"dead.{queue}")

    def of(self, name):
        with self._subscribers[name].transaction() as db:
            return [row[0] for row in db.execute("SELECT booking FROM ledger ORDER BY rowid")]

    def check_that_only_billing_has_gone_on(self, *bookings):
        """All other keys are still held, and a redrive of everything then completes them."""
        until(lambda: self.of("billing") == list(bookings))
        until(lambda: self.command("outbox", "status", self.where).count("(rejected)") == 3)
        assert self.of("mail") == []
        for name in SUBSCRIBERS:
            self.command("dead", "redrive", f"{name}/topic:bookings")
        until(lambda: "b2" in self.of("billing") and len(self.of("mail")) == 4)
        assert self.of("billing") == [*bookings, "b1", "b2"]
        assert sorted(self.of("mail"), key=lambda booking: booking[0]) == ["a1", "a2", "b1", "b2"]


@pytest.fixture
def ledgers(where, broker, tmp_path, capsys, monkeypatch):
    for name, value in broker.environment("admin").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("DATABASE_URL", str(where))
    return Ledgers(broker, where, tmp_path, capsys)


@pytest.mark.long
def test_the_printed_redrive_has_one_rejected_message_handled(ledgers):
    first = ledgers.reject_both_accounts()
    ledgers.paste(ledgers.hint(first, "dead redrive"))
    ledgers.check_that_only_billing_has_gone_on("a1", "a2")


@pytest.mark.long
def test_a_cancelled_message_stays_out_of_the_next_redrive_with_all_its_copies(ledgers):
    first = ledgers.reject_both_accounts()
    ledgers.paste(ledgers.hint(first, "outbox retry"))
    until(lambda: ledgers.dead_letters() == 3)
    ledgers.until_rejected(keys=4)
    listed = ledgers.command("dead", "list", QUEUE, "--identity", "billing")
    assert listed.count(first) == 2
    shown = ledgers.command("dead", "show", QUEUE, first, "--identity", "billing", "--json")
    assert [letter["id"] for letter in json.loads(shown)] == [first, first]

    (drop,) = printed(ledgers.paste(ledgers.hint(first, "outbox cancel")), "dead drop")
    assert ledgers.paste(drop).startswith("2 messages removed")
    ledgers.check_that_only_billing_has_gone_on("a2")


@pytest.mark.long
def test_the_printed_retry_replaces_a_lost_dead_letter(ledgers):
    first = ledgers.reject_both_accounts()
    until(lambda: ledgers.dead_letters() == ledgers.dead_letters(MAIL_QUEUE) == 2)
    ledgers.command("dead", "drop", QUEUE, first, "--yes", "--identity", "billing")
    ledgers.paste(ledgers.hint(first, "outbox retry"))
    until(lambda: ledgers.dead_letters() == 2)
    ledgers.until_rejected(keys=4)
    assert ledgers.dead_letters(MAIL_QUEUE) == 2
    ledgers.paste(ledgers.hint(first, "dead redrive"))
    ledgers.check_that_only_billing_has_gone_on("a1", "a2")


def fail_billings_first_booking(ledgers):
    """Lose billing's copy of a1 at the broker and let it fail. Return the message's id."""
    ledgers.is_broken = False
    ledgers.command("queues", "pause", QUEUE)
    first, _ = ledgers.book("a1", "a2")
    until(lambda: ledgers.of("mail") == ["a1", "a2"])
    until(lambda: ledgers.admin.queue_info(QUEUE)["messages_ready"] == 1)
    until(lambda: ledgers.shop.state(first).owing == ("billing",))
    ledgers.paste(ledgers.hint(first, "dead list"))

    ledgers.command("purge", QUEUE, "--yes")
    ledgers.command("queues", "resume", QUEUE)
    with _open(ledgers.where) as outbox:
        oldest = "seq = (SELECT min(seq) FROM ciphermq_outbox_waiting)"
        store_of(outbox).write(outcomes.fail_where(oldest, NoReceipt("late"), now_ms()))
    return first


@pytest.mark.long
@pytest.mark.parametrize(("remedy", "booked"), [("retry", ["a1", "a2"]), ("cancel", ["a2"])])
def test_the_printed_commands_free_a_key_behind_a_failed_message(ledgers, remedy, booked):
    first = fail_billings_first_booking(ledgers)
    assert first in ledgers.paste(ledgers.hint(first, "outbox failed"))
    ledgers.paste(ledgers.hint(first, f"outbox {remedy}"))
    until(lambda: ledgers.of("billing") == booked)
    assert ledgers.of("mail") == ["a1", "a2"]


def commands_in(text):
    return re.findall(r"`(ciphermq [^`]+)`", text)


def commands_of_alert(name):
    rules = (ROOT / "deploy/prometheus-alerts.yaml").read_text()
    return commands_in(rules.partition(f"- alert: {name}\n")[2].partition("- alert:")[0])


@pytest.mark.long
def test_the_alerts_commands_free_a_key_behind_a_failed_message(ledgers):
    first = fail_billings_first_booking(ledgers)
    (status,) = commands_of_alert("CipherMQOutboxStuck")
    assert f"behind {first} (failed) for billing" in ledgers.paste(status)
    failed, retry, forget = commands_of_alert("CipherMQOutboxHasFailedMessages")
    ledgers.paste(forget)  # pasted too early, it must keep a message that can be retried
    assert first in ledgers.paste(failed)
    ledgers.paste(retry)
    until(lambda: ledgers.of("billing") == ["a1", "a2"])
    assert first not in ledgers.paste(failed)
    assert ledgers.of("mail") == ["a1", "a2"]


@pytest.mark.long
def test_the_runbooks_commands_recover_rejected_messages_whose_dead_letters_are_lost(ledgers):
    ledgers.reject_both_accounts()
    for queue in (QUEUE, MAIL_QUEUE):
        until(lambda queue=queue: ledgers.dead_letters(queue) == 2)
        ledgers.command("purge", f"dead.{queue}", "--yes")
    runbook = (ROOT / "docs/runbooks/broker-data.md").read_text()
    section = runbook.partition("## Rejected messages")[2].partition("\n## ")[0]
    rejected, retry, redrive, *_ = commands_in(section.replace("DATABASE", '"$DATABASE_URL"'))
    ledgers.paste(retry)
    until(lambda: ledgers.dead_letters() == ledgers.dead_letters(MAIL_QUEUE) == 2)
    ledgers.until_rejected(keys=4)
    for line in ledgers.paste(rejected).splitlines()[1:]:
        message_id, to, queue, *_ = line.split()
        ledgers.paste(redrive.replace("ID", message_id).replace("QUEUE", queue).replace("TO", to))
    for name in SUBSCRIBERS:
        until(lambda name=name: len(ledgers.of(name)) == 4)
        assert sorted(ledgers.of(name), key=lambda booking: booking[0]) == ["a1", "a2", "b1", "b2"]


@pytest.mark.extended
@pytest.mark.parametrize("where", ["sqlite"], indirect=True)
def test_an_administrator_is_told_which_identity_finds_an_outboxs_id(ledgers, capsys):
    first = ledgers.reject_both_accounts()
    assert run(["dead", "drop", QUEUE, first, "--yes"]) != 0
    assert "--identity billing" in capsys.readouterr().err
    unknown = ids.message_id(ids.new_batch_id(now_ms()), 0)
    assert run(["dead", "drop", QUEUE, unknown, "--yes", "--identity", "billing"]) != 0
    assert unknown in capsys.readouterr().err
    assert ledgers.dead_letters() == 2


@pytest.mark.extended
@pytest.mark.parametrize("where", ["sqlite"], indirect=True)
def test_a_command_that_names_only_the_subscriber_points_to_its_topic(ledgers, capsys):
    first = ledgers.reject_both_accounts()
    for command, *options in (["show"], ["redrive"], ["drop", "--yes"]):
        assert run(["dead", command, "billing", first, *options, "--identity", "billing"]) != 0
        assert QUEUE in capsys.readouterr().err, command
    assert ledgers.dead_letters() == 2


@pytest.mark.long
@pytest.mark.parametrize("where", ["postgres"], indirect=True)
def test_a_printed_command_has_no_password(ledgers, monkeypatch):
    first = ledgers.reject_both_accounts()
    monkeypatch.delenv("DATABASE_URL")
    cancel = ledgers.hint(first, "outbox cancel")
    assert urlsplit(shlex.split(cancel)[3]).password is None
    monkeypatch.setenv("PGPASSWORD", unquote(urlsplit(ledgers.where).password))
    assert ledgers.paste(cancel).startswith("1 message cancelled")


@pytest.mark.parametrize(
    ("address", "public"),
    [
        ("postgresql://shop:se@cret@db/shop", "postgresql://shop@db/shop"),
        ("postgresql://db/shop?password=secret", "postgresql://db/shop"),
        ("postgres://u:secret@db/shop?sslpassword=x&port=1", "postgres://u@db/shop?port=1"),
        (r"host=db password='se cr\'et' dbname=shop", "host=db dbname=shop"),
        (" postgresql://shop@db/shop", " postgresql://shop@db/shop"),
    ],
)
def test_each_form_of_an_address_loses_only_its_passwords(address, public):
    assert without_passwords(address) == public


@pytest.mark.extended
@pytest.mark.parametrize("queue", ["a b", "it's; echo x", "$(echo x)`echo y`", '"*\\', "--help"])
def test_a_printed_command_reaches_a_queue_of_any_name(queue, broker, monkeypatch, capsys):
    for name, value in broker.environment("admin").items():
        monkeypatch.setenv(name, value)
    message_id = ids.message_id(ids.new_batch_id(now_ms()), 0)
    _, drop = after_cancel([SentCopy(message_id, queue, ("admin",), is_rejected=True)])
    assert paste(drop) != 0  # the broker has no such queue, and says which one was asked for
    assert repr(f"dead.{queue}") in capsys.readouterr().err


@pytest.mark.long
def test_cancel_promises_neither_a_retry_nor_a_dead_letter_for_a_follower(
    ledgers, monkeypatch, capsys
):
    monkeypatch.setattr(series, "SERIES_TIME", 1e5)
    monkeypatch.setattr(follower_rows, "_REQUEST_LIFETIME", 1e5)
    _, _, follower, _ = ledgers.book("a0", "a1", "a2", "a3")
    ledgers.until_rejected(keys=2)
    assert run(["outbox", "cancel", ledgers.where, follower, "--to", "billing"]) == 0
    said = "".join(capsys.readouterr())
    assert f"{follower} has been sent only as a copy" in said
    assert "dead drop" not in said
    ledgers.is_broken = False
    ledgers.command("dead", "redrive", QUEUE)
    until(lambda: ledgers.of("billing") == ["a0", "a1", "a3"])

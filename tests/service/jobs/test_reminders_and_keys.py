"""Waiting reminders survive a planned change of key, and unreadable ones are noticed early."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from ciphermq import Receipts, Service
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.cli.main import run
from ciphermq.client.outbox import key_usage
from ciphermq.client.outbox.relay import parking, row_reader, unreadable_rows, upkeep
from ciphermq.client.sending.sealing import Route
from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.database.operations import query
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from support.queues.services import Order, place
from support.security.scheduled import schedule
from support.waiting import until

pytestmark = pytest.mark.extended

MANY = 9
"""More rows than fit into two of the pages that `small_pages` sets."""

in_sqlite = pytest.mark.parametrize("where", ["sqlite"], indirect=True)
in_postgres = pytest.mark.parametrize("where", ["postgres"], indirect=True)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(parking, "_PARKED_TOGETHER", 4)
    monkeypatch.setattr(row_reader, "_REWRITTEN_TOGETHER", 4)
    monkeypatch.setattr(unreadable_rows, "_FAILED_TOGETHER", 4)
    monkeypatch.setattr(upkeep, "_EARLY_UPKEEP", 0.05)


class Billing:
    """A service with a key schedule, and what its operator does."""

    def __init__(self, broker, where, tmp_path, capsys):
        self.broker, self.where, self.calls = broker, where, []
        self.path = schedule(broker.identity("billing"))
        self.admin = broker.connect_sync("admin")
        self._tmp_path, self._capsys = tmp_path, capsys
        self._ca = broker._deployment._ca
        self.start()

    def start(self):
        # With this back-off, no reminder is sent again merely because its receipt is overdue.
        receipts = Receipts(resend_after=3600, max_attempts=None)
        self.service = Service(
            "billing", database=self.where, identity=self.path, receipts=receipts
        )

        @self.service.handler(senders="billing", transaction=False)
        def handle(order: Order):
            self.calls.append(order.id)

        self.broker.run(self.service, database=self.where)

    def stop(self):
        self.service.stop()
        until(lambda: self.service._runner is None)

    def copy_identity(self, name):
        return Path(shutil.copytree(self.path, self._tmp_path / name))

    def web_process(self, identity):
        """Return a service that only adds, as on another machine."""
        return Service("billing", database=self.where, identity=identity)

    def web_process_with_newer_key(self):
        identity = Identity.load(self.copy_identity("newer"))
        identity.rotate_key(now_ms())
        return self.web_process(identity)

    def take_newer_key(self):
        self.stop()
        shutil.rmtree(self.path / "sealing")
        shutil.copytree(self._tmp_path / "newer/sealing", self.path / "sealing")
        self.start()

    @property
    def serial(self):
        return names.format_serial(Identity.load(self.path).certificate.serial_number)

    def make_new_key(self):
        enrol.renew_with_new_key(self.path, authority=self._ca, now_ms=now_ms(), passphrase=None)

    def revoke(self, serial):
        """Revoke a certificate, and give the CRL to the service, without restarting it."""
        crl = self._ca.issue_crl(now_ms=now_ms(), revoke=[int(serial, 16)])
        runner = self.service._runner
        (runner._client.identity if runner else Identity.load(self.path)).install_crl(crl.der)

    def command(self, name, *words):
        self._capsys.readouterr()
        assert run(["outbox", name, str(self.where), *words]) == 0
        return self._capsys.readouterr().out

    def status(self):
        return json.loads(self.command("status", "--json"))

    def failed(self):
        """Return the code of each failed message, and whether the message can be retried."""
        return {
            message_id: (entry["code"], entry["retryable"])
            for entry in json.loads(self.command("failed", "--json"))
            for message_id in entry["message_ids"]
        }

    def sql(self, statement):
        return self.service._runner.database.update_history(query(statement))

    def messages(self, state, queue="billing"):
        return self.admin.queue_info(queue).get(f"messages_{state}", 0)

    def run_live_job(self):
        (job,) = place(self.service, 0)
        until(lambda: self.service.state(job).status == "done")


@pytest.fixture
def billing(where, broker, tmp_path, capsys):
    return Billing(broker, where, tmp_path, capsys)


def remind(service, *, delay, first=1, **options):
    return place(service, *range(first, first + MANY), delay=delay, **options)


def let_parked_jobs_leave(monkeypatch):
    monkeypatch.setattr(parking, "horizon_ms", lambda _, at_ms: at_ms + 60 * DAY_MS)


@pytest.mark.long
def test_reminders_survive_the_manuals_steps(billing, monkeypatch):
    old = billing.serial
    late_web_process = billing.web_process(billing.copy_identity("stale"))
    remind(billing.service, delay=2 * DAY)
    remind(billing.service, delay=30 * DAY)
    remind(billing.service, delay=30 * DAY, key="one patient")
    until(lambda: billing.messages("delayed") == MANY and billing.status()["parked"] == MANY + 1)
    assert f"{old} is needed for {3 * MANY} messages" in billing.command("status")

    billing.make_new_key()
    billing.stop()
    billing.start()
    until(lambda: billing.status()["certificates"] == {billing.serial: 3 * MANY})
    until(lambda: billing.messages("delayed") == 2 * MANY)
    # A process that is restarted last doesn't make the operator wait for the hourly upkeep.
    remind(late_web_process, delay=30 * DAY)
    until(lambda: billing.status()["certificates"] == {billing.serial: 4 * MANY})

    billing.revoke(old)
    let_parked_jobs_leave(monkeypatch)
    until(lambda: billing.messages("delayed") == 4 * MANY + 1)
    assert (billing.failed(), billing.status()["held"]) == ({}, MANY - 1)


@pytest.mark.long
def test_a_reminder_at_the_broker_runs_once_and_its_old_copy_is_refused(billing):
    old = billing.serial
    billing.admin.pause_queue("billing")
    jobs = remind(billing.service, delay=0.3) + place(billing.service, 100, 101)
    until(lambda: billing.messages("ready") == len(jobs))
    billing.make_new_key()
    billing.stop()
    billing.start()
    until(lambda: billing.messages("ready") == 2 * len(jobs))
    assert old not in billing.command("status")
    billing.revoke(old)
    billing.admin.resume_queue("billing")
    until(lambda: {billing.service.state(job).status for job in jobs} == {"done"})
    assert sorted(billing.calls) == [*range(1, MANY + 1), 100, 101]
    until(lambda: billing.messages("ready", "dead.billing") == len(jobs))


@in_sqlite
def test_a_renewal_sends_nothing_again(billing):
    # These reminders share a batch, which is due a little later than most of them.
    with billing.service.transaction() as db:
        for number in range(MANY):
            billing.service.send(db, Order(number), to="billing", delay=2 * DAY + number / 500)
    until(lambda: billing.messages("delayed") == MANY)
    billing.stop()
    enrol.renew(billing.path, authority=billing._ca, now_ms=now_ms())
    billing.start()
    billing.run_live_job()
    assert billing.status()["certificates"] == {billing.serial: MANY}
    assert billing.messages("delayed") == MANY


@pytest.mark.long
@pytest.mark.parametrize("moment", ["start", "new CRL"])
def test_revoked_reminders_fail_at_once(billing, moment, monkeypatch):
    old = billing.serial
    jobs = remind(billing.service, delay=2 * DAY) + remind(billing.service, delay=30 * DAY)
    jobs += remind(billing.service, delay=30 * DAY, key="one patient")
    until(lambda: billing.status()["parked"] == MANY + 1)
    billing.stop()
    billing.make_new_key()
    if moment == "start":
        billing.revoke(old)
        billing.start()
    else:
        # The operator has not waited for the re-encryption.
        monkeypatch.setattr(row_reader.RowReader, "rewrite", lambda *_: None)
        billing.start()
        billing.run_live_job()
        billing.revoke(old)
    until(lambda: billing.failed() == dict.fromkeys(jobs, ("sender-revoked", False)))
    assert "certificates" not in billing.status()
    billing.run_live_job()


@pytest.mark.long
def test_forged_reminders_fail_at_once(billing):
    without_key = remind(billing.service, delay=30 * DAY)
    until(lambda: billing.status()["parked"] == MANY)
    billing.sql("UPDATE ciphermq_outbox_waiting SET data_key = id")
    changed, genuine = (place(billing.service, 1, delay=days * DAY) for days in (40, 20))
    until(lambda: billing.status()["parked"] == MANY + 2)
    later = f"due_ms > {now_ms() + 35 * DAY_MS}"
    billing.sql(f"UPDATE ciphermq_outbox_waiting SET due_ms = due_ms + 1 WHERE {later}")
    billing.stop()
    billing.make_new_key()
    billing.start()
    until(lambda: billing.failed() == dict.fromkeys(without_key + changed, ("row-forged", False)))
    assert billing.status()["certificates"] == {billing.serial: len(genuine)}


@pytest.mark.long
@in_postgres
def test_a_revoked_reminder_fails_after_its_cancellation_is_rolled_back(billing, monkeypatch):
    old, jobs = billing.serial, remind(billing.service, delay=30 * DAY)
    billing.stop()
    billing.make_new_key()
    monkeypatch.setattr(row_reader.RowReader, "rewrite", lambda *_: None)
    billing.start()
    until(lambda: billing.status()["parked"] == MANY)
    with pytest.raises(InterruptedError), billing.service.transaction() as db:
        assert billing.service.cancel(db, jobs[0])
        billing.revoke(old)
        until(lambda: billing.failed().keys() == set(jobs[1:]))
        raise InterruptedError
    until(lambda: billing.failed().keys() == set(jobs))


@pytest.mark.long
def test_a_parked_job_without_its_key_is_reported_then_fails_and_can_be_retried(
    billing, monkeypatch, caplog
):
    jobs = remind(billing.web_process_with_newer_key(), delay=30 * DAY)
    billing.run_live_job()
    until(lambda: billing.status().get("key_missing") == MANY)
    assert (billing.status()["parked"], billing.failed()) == (MANY, {})
    assert f"lacks the private key for {MANY} messages" in billing.command("status")
    until(lambda: "key-missing" in caplog.text)

    let_parked_jobs_leave(monkeypatch)
    until(lambda: billing.failed() == dict.fromkeys(jobs, ("key-missing", True)))
    billing.run_live_job()

    billing.take_newer_key()
    billing.command("retry", "--all")
    until(lambda: billing.messages("delayed") == MANY)
    assert (billing.failed(), billing.status().get("key_missing")) == ({}, None)


@pytest.mark.long
def test_a_replaced_relay_lets_a_parked_job_wait_for_the_new_relay(billing, monkeypatch, caplog):
    newer = billing.copy_identity("newer")
    enrol.renew_with_new_key(newer, authority=billing._ca, now_ms=now_ms(), passphrase=None)
    remind(billing.web_process(newer), delay=30 * DAY)
    until(lambda: billing.status()["parked"] == MANY)

    let_parked_jobs_leave(monkeypatch)
    until(lambda: "with message" in caplog.text or billing.failed())
    assert billing.failed() == {}
    assert "cancel" not in caplog.text

    billing.stop()
    shutil.copytree(newer, billing.path, dirs_exist_ok=True)
    billing.start()
    until(lambda: billing.messages("delayed") == MANY)
    assert (billing.failed(), billing.status().get("key_missing")) == ({}, None)


@pytest.mark.long
@in_sqlite
def test_a_job_that_is_retried_without_its_key_fails_again(billing, monkeypatch):
    jobs = remind(billing.web_process_with_newer_key(), delay=30 * DAY)
    until(lambda: billing.status()["parked"] == MANY)
    real, left_ms = parking.horizon_ms, now_ms()
    # A month has passed for the relay, but the jobs' ids still show when they were added.
    monkeypatch.setattr(
        parking, "horizon_ms", lambda it, at_ms: real(it, at_ms + 30 * DAY_MS * (at_ms > left_ms))
    )
    until(lambda: billing.failed().keys() == set(jobs))
    billing.command("retry", "--all")
    billing.run_live_job()
    assert billing.failed() == dict.fromkeys(jobs, ("key-missing", True))


@in_sqlite
@pytest.mark.parametrize("delay", [0, 0.01])
def test_other_rows_without_their_key_keep_their_order(billing, delay):
    jobs = place(billing.web_process_with_newer_key(), 1, delay=delay) + place(billing.service, 2)
    until(lambda: billing.status().get("key_missing") == 1)
    assert (billing.calls, billing.failed(), billing.status()["waiting"]) == ([], {}, 2)
    billing.take_newer_key()
    until(lambda: {billing.service.state(job).status for job in jobs} == {"done"})


@pytest.mark.long
def test_status_names_the_old_certificate_while_a_stored_batch_has_its_signature(
    billing, monkeypatch
):
    monkeypatch.setattr(key_usage, "_BATCHES_READ_TOGETHER", 2)
    old, queues = billing.serial, ["first", "second", "third"]
    billing.broker.connect_sync("shop")
    with billing.service.transaction() as db:
        for queue in queues:
            billing.service.send(db, Order(1), to="shop", queue=queue)
    # These queues are missing, so the broker refuses the batches, which stay in the Outbox.
    until(lambda: len(billing.sql("SELECT 1 FROM ciphermq_outbox_sealed")) == len(queues))
    assert billing.status()["certificates"] == {old: len(queues)}
    billing.make_new_key()
    billing.stop()
    billing.start()
    until(lambda: billing.status()["certificates"].get(billing.serial) == len(queues))
    assert billing.status()["certificates"][old] == len(queues)
    billing.command("cancel", "--all", "--to", "shop")
    until(lambda: old not in billing.command("status"))


@in_sqlite
def test_re_encryption_fails_no_row_because_of_a_route_from_before_a_restore(billing, monkeypatch):
    remind(billing.service, delay=30 * DAY)
    until(lambda: billing.status()["parked"] == MANY)
    billing.stop()
    billing.make_new_key()
    real, calls = row_reader.RowReader.rewrite, []

    def rewrite_with_outdated_routes(reader, *arguments):
        if not calls:
            reader._routes.update(dict.fromkeys(reader._routes, Route(["shop"], "", "shop")))
        calls.append(arguments)
        return real(reader, *arguments)

    monkeypatch.setattr(row_reader.RowReader, "rewrite", rewrite_with_outdated_routes)
    billing.start()
    until(lambda: billing.status().get("certificates") == {billing.serial: MANY})
    assert billing.failed() == {}

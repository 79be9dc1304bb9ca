"""A service's worker, and a web process that only adds to its Outbox, through each change of keys.

`jobs/test_reminders_and_keys.py` has the cases of jobs that wait for a long time.
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciphermq import Receipts, Service
from support.key_changes.conformance import KeyChangeConformance, Traffic
from support.key_changes.holder import CLIENTS, COPY, POLL, Holder, NotSent
from support.key_changes.with_broker import WithBroker
from support.user.runbooks import running
from support.waiting import until

pytestmark = pytest.mark.long


class ServiceProgram:
    """A running worker. If the holder `has_web_process`, another `Service` object sends.

    The copies of a client share one database.
    """

    def __init__(self, holder: WorkerHolder, name: str, machine: str) -> None:
        self._holder = holder
        self._name = name
        self._machine = machine
        self._handled: list[str] = []
        self._worker = self._service()
        self.sender = self._service() if holder.has_web_process else self._worker

        @self._worker.handler(senders=CLIENTS)
        def note(text: str, db: object) -> None:
            self._handled.append(text)

        self._stack = ExitStack()
        self._stack.enter_context(running(self._worker))

    def _service(self) -> Service:
        return Service(
            self._name,
            database=self._holder.database(self._name),
            identity=self._holder.load(self._name, self._machine),
            receipts=Receipts(resend_after=5 * POLL),
        )

    def add(self, to: str, text: str, key: str | None = None) -> str:
        """Commit a message to the Outbox, and return its id."""
        with self.sender.transaction() as db:
            return self.sender.send(db, text, to=to, key=key)

    def send(self, to: str, text: str) -> None:
        added = self.add(to, text)
        if self._name == "billing" and COPY in self._holder.programs:
            return  # the row may wait until the worker with the old key has gone

        def has_left() -> bool:
            if self.sender.state(added).status != "waiting":
                return True
            if to == "eve" and (reason := self._holder.refusal_to_seal(to)):
                raise NotSent(reason)
            return False

        until(has_left, f"{text} has left the Outbox")

    def handled(self) -> list[str]:
        assert self._worker._runner is not None, "the worker has ended"
        return self._handled

    def stop(self) -> None:
        self._stack.close()


class WorkerHolder(WithBroker):
    has_receipts = True
    has_web_process = False
    log: pytest.LogCaptureFixture

    def launch(self, name: str, machine: str) -> ServiceProgram:
        return ServiceProgram(self, name, machine)

    def database(self, name: str) -> Path:
        return self.machines.root / name / f"{name}.db"

    def refusal_to_seal(self, to: str) -> str:
        """Return the relay's warning that it keeps the messages for a revoked client, if any."""
        warnings = (line for line in self.log.messages if "code=key-record-revoked" in line)
        return next((line for line in warnings if f"receivers=['{to}']" in line), "")

    def await_outbox(self, status: str) -> None:
        def needs_no_old_certificate() -> bool:
            found = json.loads(self.machines.do(f"{status} --json"))
            serials = {int(each, 16) for each in found.get("certificates", ())}
            return serials <= {self.directory("billing").certificate().serial_number}

        until(needs_no_old_certificate, "the Outbox needs no old certificate")


class WebHolder(WorkerHolder):
    has_web_process = True

    def open(self) -> None:
        super().open()
        self.shorten("ciphermq.client.outbox.data_keys.IDENTITY_RECHECK")


class ServiceConformance(KeyChangeConformance):
    def equip(self, holder: WorkerHolder, request: pytest.FixtureRequest) -> None:
        holder.log = request.getfixturevalue("caplog")


class TestWorkerKeyChanges(ServiceConformance):
    kind = WorkerHolder

    def test_the_rows_of_a_lost_key_hold_up_no_later_message(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        """The Outbox has more old rows than a page holds, with and without an ordering key."""
        stopped = holder.programs["billing"]
        holder.stop("billing")
        lost = [stopped.add("shop", "lost", key) for key in (None, "account") * 150]

        holder.replace_lost_key()
        billing = holder.programs["billing"]
        later = [billing.add("shop", "later", key) for key in (None, "account")]
        state = billing.sender.state
        until(lambda: all(state(each).status == "done" for each in later))
        assert {state(each).status for each in lost} == {"failed"}
        assert "lost" not in holder.handled("shop")


class TestWebProcessKeyChanges(ServiceConformance):
    kind = WebHolder

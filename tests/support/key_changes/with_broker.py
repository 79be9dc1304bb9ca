"""The manual's steps for programs that connect to a CipherMQ broker."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Final

import pytest

from ciphermq import Identity, sync
from ciphermq._common.limits import DAY
from ciphermq.errors import CertificateError, CertificateKeyChanged, NotFound, TransportError
from ciphermq.testing.processes import CommandProcess, free_port
from support.key_changes.holder import CLIENTS, COPY, Holder
from support.key_changes.machines import CA, PASSPHRASE, Machines, clock_moved
from support.user import pages
from support.waiting import TIMEOUT, until

_RUNBOOK: Final = "runbooks/keys"
_TIMER: Final = "ciphermq ca renew --passphrase-file ca.passphrase"


class WithBroker(Holder):
    """The set-up of "Run CipherMQ in production", with a real `ciphermq server`."""

    deployment = "with a broker"
    settings = ""
    """Further text for the broker's `config.toml`."""

    @classmethod
    def set_up(cls, due: Machines, renewed: Machines) -> None:
        """Make a deployment of three weeks ago, and a copy whose timer has renewed it since."""
        init, add, *_ = pages.commands("operations/production", "The CA and the broker")
        mount, move, _ = pages.commands("operations/production", "Each service")
        with clock_moved(-21 * DAY):
            due.do(f"{init.replace('queue.example.org', 'localhost')} --port {free_port()}")
            due.do(add.replace("shop billing", " ".join(CLIENTS)))
            for name in CLIENTS:
                due.do(f"{mount} && {move}".replace("billing", name))
        with clock_moved(-60):
            due.do("ciphermq ca crl --passphrase-file ca.passphrase")
        shutil.copytree(due.root / CA / "ciphermq/server", due.root / "broker")

        shutil.copytree(due.root, renewed.root, dirs_exist_ok=True)
        with _serving(renewed):
            _connect_each(renewed)  # each client asks for its renewal
            with clock_moved(-30):
                renewed.do(_TIMER)
            _connect_each(renewed)
        assert len(list(renewed.root.glob("*/*/state/*/cert.pem"))) == len(CLIENTS)

    def open(self) -> None:
        super().open()
        self.shorten("ciphermq.client.connection.crl_updates.CRL_POLL")
        with (self.machines.root / "broker/config.toml").open("a") as config:
            config.write(self.settings)
        self.stack.enter_context(_serving(self.machines))

    def hurry_maintenance(self) -> None:
        self.shorten("ciphermq.client.maintenance.MAINTENANCE_INTERVAL")

    def identity_path(self, name: str, machine: str) -> Path:
        return self.machines.root / machine / name / "identity"

    def variables(self, name: str, machine: str) -> dict[str, str]:
        return {"CIPHERMQ_STATE_HOME": str(self.machines.root / machine / name / "state")}

    def queue(self, name: str) -> str:
        """Return the queue from which this client's program receives."""
        return name

    @cached_property
    def admin(self) -> sync.Client:
        """The administrator's connection."""
        identity = Identity.load(self.machines.root / CA / "ciphermq/admin", PASSPHRASE)
        return self.stack.enter_context(sync.connect(identity=identity))

    def pause(self, name: str) -> None:
        self.machines.do(f"ciphermq queues pause {self.queue(name)} --identity admin")

    def resume(self, name: str) -> None:
        self.machines.do(f"ciphermq queues resume {self.queue(name)} --identity admin")

    def refusals(self, name: str) -> set[str]:
        try:
            return {row["dead"]["reason"] for row in self.admin.peek(f"dead.{self.queue(name)}")}
        except NotFound:
            return set()

    def await_delivery_to_copy(self) -> None:
        def is_requeued() -> bool:
            self.programs[COPY].handled()
            return any(row["redeliveries"] for row in self.admin.peek(self.queue("billing")))

        until(is_requeued, "the copy has requeued a message")

    def await_empty_queues(self) -> None:
        def are_empty() -> bool:
            queues = [self.admin.queue_info(self.queue(name)) for name in ("shop", "billing")]
            states = ("ready", "unacked", "delayed")
            return not any(each[f"messages_{state}"] for each in queues for state in states)

        until(are_empty, "the queues are empty")

    def check_locked_out(self, name: str, machine: str) -> None:
        with (
            pytest.raises((TransportError, CertificateError), match="revoked"),
            sync.connect(identity=self.load(name, machine)) as client,
        ):
            client.sender("shop").send("locked out")

    # --- the manual's steps -------------------------------------------------------------------

    def renew(self) -> None:
        def is_renewed() -> bool:
            self.machines.do(_TIMER)
            names = self.programs.keys() - {COPY}
            return all((self.directory(name).state / "cert.pem").exists() for name in names)

        until(is_renewed, "the programs have fetched their certificates")

    def revoke(self, name: str) -> None:
        self.machines.follow(_RUNBOOK, "Revoke the key", client=name)
        self.await_crl()

    def make_planned_key(self) -> None:
        record = self.directory("billing").state / "sealing/record.pem"
        before = record.read_bytes()
        request, *others = pages.commands(_RUNBOOK, "On three machines")
        self.machines.do(request)
        if "billing" in self.programs:
            # An operator takes a while, in which the running program finds its new sealing key.
            until(lambda: record.read_bytes() != before, "the key is in use")
        for command in others:
            self.machines.do(command)
        self.machines.follow(_RUNBOOK, "Confirm the key at each sender")

    def revoke_old_certificates(self) -> None:
        self.await_outbox(*pages.commands(_RUNBOOK, "Wait for the waiting messages"))
        self.supersede("Revoke the old certificates")
        self.await_crl()

    def await_outbox(self, status: str) -> None:
        """Repeat the command `status` until it names no old certificate of `billing`.

        Most programs have no Outbox.
        """

    def replace_stolen_key(self) -> None:
        if self.identity_path("billing", "billing").exists():
            self.machines.follow(_RUNBOOK, "On three machines")
        else:
            self.machines.follow(_RUNBOOK, "If its directories are gone")
        self.start("billing")
        self.check_unconfirmed()
        self.machines.follow(_RUNBOOK, "Confirm the key at each sender")

    def check_unconfirmed(self) -> None:
        """Check that `shop` doesn't trust the new key of `billing` by itself."""
        with (
            pytest.raises(CertificateKeyChanged),
            sync.connect(identity=self.load("shop")) as shop,
        ):
            shop.sender("billing").send("unconfirmed")

    def replace_lost_key(self) -> None:
        if not self.has_receipts:
            self.stop("shop")
        self.machines.follow(_RUNBOOK, "Make the identity again")
        if self.has_receipts:
            self.machines.follow(_RUNBOOK, "Empty its Outbox")
        self.start("billing")
        self.machines.follow(_RUNBOOK, "Confirm the key at each sender")
        if not self.has_receipts:
            self.start("shop")

    def revoke_lost_key(self) -> None:
        self.supersede("Revoke the old certificates")
        self.await_crl()


@contextmanager
def _serving(machines: Machines) -> Iterator[None]:
    words = ["server", "--config", str(machines.root / "broker/config.toml")]
    broker = CommandProcess("server", words, log=machines.root / "broker.log", environment={})
    try:
        broker.wait_for("ciphermq ready on", TIMEOUT)
        yield
    finally:
        broker.kill()


def _connect_each(machines: Machines) -> None:
    for name in CLIENTS:
        variable = f"CIPHERMQ_STATE_HOME={name}/state"
        machines.do(f"{variable} ciphermq keys renew --identity {name}/identity", on=name)

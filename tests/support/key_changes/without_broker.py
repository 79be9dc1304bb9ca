"""The manual's steps for programs that have no CipherMQ broker. Files are copied instead."""

from __future__ import annotations

import shutil
from abc import abstractmethod
from pathlib import Path
from typing import Final

from ciphermq._common.limits import DAY
from support.key_changes.holder import CLIENTS, COPY, Holder
from support.key_changes.machines import CA, Machines, clock_moved
from support.user import pages

_RUNBOOK: Final = "runbooks/keys"
_AMQP: Final = "extensions/sealed-amqp"


class WithoutBroker(Holder):
    """Each machine has its client's identity in `ciphermq/identities`."""

    @classmethod
    def set_up(cls, due: Machines, renewed: Machines) -> None:
        """Make a deployment of three weeks ago, and a copy that has been renewed since."""
        with clock_moved(-21 * DAY):
            due.do("ciphermq init --production --host localhost --passphrase-file ca.passphrase")
            due.do(f"ciphermq identity add {' '.join(CLIENTS)} --passphrase-file ca.passphrase")
        for name in CLIENTS:
            path = Path("ciphermq/identities", name)
            (due.root / name / path.parent).mkdir(parents=True)
            shutil.move(due.root / CA / path, due.root / name / path)
        with clock_moved(-60):
            due.do("ciphermq ca crl --passphrase-file ca.passphrase")
            cls.begin(due)
        shutil.copytree(due.root, renewed.root, dirs_exist_ok=True)
        with clock_moved(-30):
            cls.renew_files(renewed)

    @classmethod
    def begin(cls, machines: Machines) -> None:
        """Give each machine the files that its program needs besides its identity."""
        cls.copy_crl(machines)

    @classmethod
    @abstractmethod
    def renew_files(cls, machines: Machines) -> None:
        """Follow the page's steps for a renewal."""

    @staticmethod
    @abstractmethod
    def copy_crl(machines: Machines) -> None:
        """Copy the CA's CRL to each machine, as "Deliver the CRL" says."""

    def identity_path(self, name: str, machine: str) -> Path:
        return self.machines.root / machine / "ciphermq/identities" / name

    def publish_key(self) -> None:
        """Give the senders the new key of `billing`, if they need it."""

    # --- the manual's steps -------------------------------------------------------------------

    def renew(self) -> None:
        self.renew_files(self.machines)

    def revoke(self, name: str) -> None:
        self.machines.follow(_RUNBOOK, "Revoke a client", client=name)
        self.copy_crl(self.machines)
        self.await_crl()

    def make_planned_key(self) -> None:
        self._certify("Make a new key")

    def revoke_old_certificates(self) -> None:
        self.supersede("Retire the old key")
        self.copy_crl(self.machines)
        self.await_crl()

    def replace_stolen_key(self) -> None:
        self._certify("Make a new key")
        self.start("billing")

    def replace_lost_key(self) -> None:
        self.stop("shop")
        self._certify("Make a new identity")
        self.start("billing", "shop")

    def _certify(self, heading: str) -> None:
        root = self.machines.root
        *request, sign, take = pages.commands(_RUNBOOK, heading)
        for command in request:
            self.machines.do(command)
        shutil.move(root / "billing/billing.request", root / CA)
        self.machines.do(sign)
        shutil.move(root / CA / "billing.signed", root / "billing/billing.signed")
        self.machines.do(take)
        self.publish_key()


class WithKeyFolders(WithoutBroker):
    """The production set-up of sealed AMQP, in which each machine has its own folder `keys`."""

    deployment = "with folders of keys"

    @classmethod
    def begin(cls, machines: Machines) -> None:
        for machine in (CA, *CLIENTS):
            (machines.root / machine / "keys").mkdir()
        cls.copy_crl(machines)
        cls._export(machines, pages.commands(_AMQP, "On each proxy's machine")[-1:])

    @classmethod
    def renew_files(cls, machines: Machines) -> None:
        for command in pages.commands(_AMQP, "On the CA's machine"):
            machines.do(command.replace("shop billing", " ".join(CLIENTS)))
        cls.copy_crl(machines)
        for signed in machines.root.glob(f"{CA}/signed/*.signed"):
            shutil.copy(signed, machines.root / signed.stem / "keys")
        cls._export(machines, pages.commands(_AMQP, "On each proxy's machine"))

    @staticmethod
    def _export(machines: Machines, commands: list[str]) -> None:
        for name in CLIENTS:
            for command in commands:
                machines.do(command.replace("billing", name), on=name)
            _copy_record(machines, name)

    @staticmethod
    def copy_crl(machines: Machines) -> None:
        for name in CLIENTS:
            copy_whole(machines.root / CA / "ciphermq/ca/crl.pem", machines.root / name / "keys")

    def publish_key(self) -> None:
        export, trust = pages.commands(_RUNBOOK, "Publish the key")
        self.machines.do(export)
        _copy_record(self.machines, "billing")
        if (keys := self.machines.root / COPY / "keys").exists():
            copy_whole(self.machines.root / "billing/keys/billing.pem", keys)
        self.machines.do(trust)


def _copy_record(machines: Machines, name: str) -> None:
    for sender in set(CLIENTS) - {name}:
        copy_whole(machines.root / name / f"keys/{name}.pem", machines.root / sender / "keys")


def copy_whole(file: Path, folder: Path) -> None:
    """Copy a file as `rsync` does, so that a running program never finds half of it."""
    Path(shutil.copy(file, folder / ".copy")).replace(folder / file.name)

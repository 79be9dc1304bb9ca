"""What the suite needs to know about a kind of program that holds a key."""

from __future__ import annotations

import json
import os
import re
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import ClassVar, Final, Protocol

import pytest

from ciphermq import Identity
from ciphermq._common import disk
from ciphermq.identity import files
from ciphermq.identity.directory import IdentityDirectory
from support.key_changes.machines import CA, PASSPHRASE, Machines
from support.user import pages
from support.waiting import until

CLIENTS: Final = ("shop", "billing", "eve")
COPY: Final = "copy"
"""The machine that has a copy of another machine's files."""
POLL: Final = 0.1
"""The seconds that stand for every interval at which a program looks for new files or CRLs."""


class NotSent(Exception):
    """A program has refused to send a message, or keeps the message without sending it."""


class Program(Protocol):
    """A running program of one client. It sends to and accepts from all `CLIENTS`."""

    def send(self, to: str, text: str) -> None:
        """Return once the message has left the program. Raises `NotSent`."""

    def handled(self) -> list[str]:
        """Return the messages that this program has handled so far."""

    def stop(self) -> None:
        """End the program."""


class Holder(ABC):
    """Runs one kind of program on production machines, and follows the manual's steps for it."""

    deployment: ClassVar[str]
    """A name for what `set_up` makes. Holders with the same name share that work."""
    encrypts_messages = True
    """Whether keys protect each message, and not only the connections."""
    has_receipts = False
    """Whether a sender resends a message until the receiver has handled it."""

    def __init__(self, machines: Machines, patch: pytest.MonkeyPatch, stack: ExitStack) -> None:
        self.machines = machines
        self.patch = patch
        self.stack = stack
        self.programs: dict[str, Program] = {}
        """The running program of each machine."""
        self._handled_earlier: dict[str, list[str]] = {}
        self._clients = {name: name for name in CLIENTS}
        """The client whose identity is on each machine."""
        self._intervals: dict[str, float] = {}

    @classmethod
    @abstractmethod
    def set_up(cls, due: Machines, renewed: Machines) -> None:
        """Make a deployment whose certificates are `due`, and a copy that has been `renewed`."""

    # --- programs -----------------------------------------------------------------------------

    def open(self) -> None:
        """Start what the programs connect to."""
        self.patch.setenv("CIPHERMQ_PASSPHRASE", PASSPHRASE)
        self.shorten("ciphermq._common.limits.TRUST_POLL")

    def hurry_maintenance(self) -> None:  # noqa: B027 - only a broker's clients have any
        """Let the programs that start from now on do their hourly maintenance every `POLL`."""

    @abstractmethod
    def launch(self, name: str, machine: str) -> Program:
        """Start a program with the identity `name` that is on `machine`."""

    def start(self, *machines: str) -> None:
        """Start the programs on these machines."""
        for machine in machines:
            self.programs[machine] = self.launch(self._clients[machine], machine)

    def stop(self, *machines: str) -> None:
        """Stop the programs on these machines."""
        for machine in machines:
            program = self.programs.pop(machine)
            try:
                earlier = self._handled_earlier.setdefault(self._clients[machine], [])
                earlier += program.handled()
            finally:
                program.stop()

    def handled(self, name: str) -> list[str]:
        """Return what this client's programs have handled, including those that have ended."""
        handled = list(self._handled_earlier.get(name, ()))
        for machine, program in self.programs.items():
            if self._clients[machine] == name:
                handled += program.handled()
        return sorted(handled)

    def await_delivery_to_copy(self) -> None:
        """Wait until the program on `COPY` has been given a message that is for the new key."""
        self.programs[COPY].handled()

    def await_empty_queues(self) -> None:  # noqa: B027 - most programs send no duplicates
        """Wait until no duplicate of a handled message is on its way."""

    @abstractmethod
    def pause(self, name: str) -> None:
        """Let the messages for this client wait, although its program runs."""

    @abstractmethod
    def resume(self, name: str) -> None:
        """Undo `pause`."""

    @abstractmethod
    def refusals(self, name: str) -> set[str]:
        """Return the error codes with which this client has refused messages."""

    @abstractmethod
    def check_locked_out(self, name: str, machine: str) -> None:
        """Check that the copy of the identity `name` on `machine` gets no message to `shop`."""

    # --- the manual's steps -------------------------------------------------------------------

    @abstractmethod
    def renew(self) -> None:
        """Renew the certificates of `shop` and `billing`."""

    @abstractmethod
    def revoke(self, name: str) -> None:
        """Revoke a client whose program has been stopped, and deliver the CRL."""

    @abstractmethod
    def make_planned_key(self) -> None:
        """Give `billing` a new key, while its old key stays valid."""

    @abstractmethod
    def revoke_old_certificates(self) -> None:
        """Revoke the former certificate or key of `billing`, and deliver the CRL."""

    @abstractmethod
    def replace_stolen_key(self) -> None:
        """Give the revoked `billing` a new key, and start it."""

    @abstractmethod
    def replace_lost_key(self) -> None:
        """Make the identity of `billing` again, and start it."""

    def revoke_lost_key(self) -> None:
        """Revoke the key that `billing` has lost, and deliver the CRL."""
        self.revoke_old_certificates()

    # --- for the subclasses -------------------------------------------------------------------

    @abstractmethod
    def identity_path(self, name: str, machine: str) -> Path:
        """Return the directory of the identity `name` on `machine`."""

    def variables(self, name: str, machine: str) -> dict[str, str]:
        """Return the environment variables that the identity needs."""
        return {}

    def load(self, name: str, machine: str | None = None) -> Identity:
        """Load an identity as its program does."""
        return self._with_identity(name, machine or name, lambda at: Identity.load(at, PASSPHRASE))

    def directory(self, name: str) -> IdentityDirectory:
        """Return the files of the identity on its own machine."""
        return self._with_identity(name, name, IdentityDirectory)

    def _with_identity[T](self, name: str, machine: str, use: Callable[[Path], T]) -> T:
        with pytest.MonkeyPatch.context() as patch:
            for variable, value in self.variables(name, machine).items():
                patch.setenv(variable, value)
            return use(self.identity_path(name, machine))

    def copy_machine(self, name: str, machine: str) -> None:
        """Put a copy of the client's files on another machine."""
        self._clients[machine] = name
        # The running client may rename a temporary file between the listing and its copy.
        temporary = f".*.{disk._TEMPORARY_PATTERN}"
        shutil.copytree(
            self.machines.root / name,
            self.machines.root / machine,
            ignore=shutil.ignore_patterns("*.db*", "*.log", temporary),
        )

    def shorten(self, constant: str) -> None:
        """Set an interval to `POLL`, in this process and in those with `short_intervals`."""
        self.patch.setattr(constant, POLL)
        self._intervals[constant] = POLL

    def short_intervals(self) -> dict[str, str]:
        """Return the environment variables that give a new process the shortened intervals."""
        paths = [str(Path(__file__).with_name("short_intervals")), os.environ.get("PYTHONPATH")]
        return {
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "SHORT_INTERVALS": json.dumps(self._intervals),
        }

    def await_crl(self) -> None:
        """Wait until each running program has stored the CA's newest CRL."""
        newest = files.read_crls(self.machines.root / CA / "ciphermq/ca")
        for name in self.programs:
            directory = self.directory(name)
            until(lambda at=directory: at.crls() == newest, f"{name} has the CRL")

    def supersede(self, heading: str) -> None:
        """Follow the runbook's section on revoking the old certificates of `billing`."""
        oldest = ""
        for command in pages.commands("runbooks/keys", heading):
            if "ca list" in command:
                oldest, *_ = re.findall(r"\b[0-9a-f]{30,40}\b", self.machines.do(command))
            else:
                self.machines.do(command.replace("SERIAL", oldest))

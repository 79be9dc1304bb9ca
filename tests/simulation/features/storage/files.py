"""The files outside the journal fail: identities, CRLs, the audit trail, payloads, and SQLite.

Disks fill and report errors, and processes die between two operations. A further client keeps such
operations coming: it makes and deletes keys, issues CRLs, renews its certificate and sends a file.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import KIB, MIB
from ciphermq.audit.heads import read_witness
from ciphermq.audit.trail import AUDIT_RETRY
from ciphermq.audit.verify import verify
from ciphermq.errors import (
    CatalogError,
    CipherMQError,
    ConfigError,
    IdentityError,
    StoreError,
    UsageError,
)
from ciphermq.identity import enrol
from ciphermq.identity.files import AUDIT_HEADS, TRUST
from ciphermq.identity.sealing_keys import KEY_SUFFIX
from ciphermq.identity.trust import TrustFile
from ciphermq.server.keys.restored_groups import RESTORED_GROUPS
from ciphermq.server.settings import load_server_settings
from simulation.applications import Application, idle
from simulation.checkers import each_effect_happens_once_with_an_inbox
from simulation.features import Feature
from simulation.features.helpers._file_faults import FILE_FAULTS, FileFaults
from simulation.ledger import Ledger, Sent
from simulation.plan import BROKER, Plan
from simulation.promises import breach_of, excuse, with_an_honest_broker, with_any_broker
from simulation.runtime.files import FaultyFiles
from simulation.runtime.process import current
from simulation.senders import SendingApplication
from simulation.world import World

_WRITER: Final = "fiona"
_FOR_EVER: Final = 1 << 62
_SENT_AGAIN: Final = excuse(
    each_effect_happens_once_with_an_inbox,
    "docs/client/patterns.md",
    "Large payloads",
)


@dataclass
class FilesAtTheEnd:
    """What is wrong with the files once everything has drained."""

    unusable: list[str] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)
    undeleted: list[str] = field(default_factory=list)
    audit: list[str] = field(default_factory=list)


class FailingFiles(Feature):
    share = 0.08
    faults = FILE_FAULTS
    only_with = (
        *("at-least-once", "bulk", "cancels", "competing", "dead-letters", "delays", "exchanges"),
        *("expiry", "groups", "large", "nacks", "new-keys", "relays", "requests", "settlements"),
        *("office", "short-lives", "slow-handlers", "tampering"),
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._faults = FileFaults(world)
        self._files = FaultyFiles(world.scheduler, world.directory, self._faults)
        self._writer = FileWriter(world, _WRITER)

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        # A client writes most when it first meets the broker and the others.
        early = [
            replace(each, at=0) if each.feature == cls.name and each.number % 3 == 0 else each
            for each in plan.faults
        ]
        return replace(plan, faults=tuple(early))

    def identities(self) -> Iterable[str]:
        return (_WRITER,) if self.world.plan.receivers else ()

    def prepare(self) -> None:
        if self.world.plan.receivers:
            self._writer.prepare()
        self.world.operator.on_dispose.append(self._files.install())

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        if options.get("senders") is not None:
            options["senders"] = [*options["senders"], _WRITER]
        options["max_payload"] = MIB

    def programs(self) -> Iterable[Application]:
        return (self._writer,) if self.world.plan.receivers else ()

    def inject(self, kind: str, choices: random.Random) -> None:
        self._faults.add(kind, choices)

    def allows(self, error: BaseException, machine: str) -> bool:
        if not machine:
            return False
        process = current(self.world.scheduler)
        # A broker may refuse to start, and a relay that is being closed logs why it ends.
        kinds: Any = CatalogError | ConfigError | IdentityError if machine == BROKER else StoreError
        if RESTORED_GROUPS in str(error) and isinstance(error.__cause__, OSError):
            kinds = StoreError  # see docs/runbooks/broker-data.md
        # `send_file` raises this for a file that can't be read.
        if isinstance(error, UsageError) and isinstance(error.__cause__, OSError):
            kinds = UsageError
        return not process.alive or (process in self._faults.failed and isinstance(error, kinds))

    def repair(self) -> None:
        self._faults.end()

    async def conclude(self) -> None:
        world, found = self.world, self.world.ledger.record(FilesAtTheEnd)
        names = list(dict.fromkeys(each.identity for each in world.applications.values()))
        for name in names:
            try:
                identity = world.identity(name)
                identity.check(now_ms())
                found.unusable += [f"{name} has lost a key" for _ in identity.keys.lost()]
            except CipherMQError as error:
                found.unusable.append(f"{name}: {error!r}")
        found.forgotten += self._forgotten_receivers()
        found.undeleted += self._writer.copies_of_deleted_keys()
        if world.programs[BROKER].process in self._faults.failed:
            await asyncio.sleep(AUDIT_RETRY)  # the trail's first entry may wait for its retry
        trail = load_server_settings(world.deployment.config).storage.audit_directory
        heads = [read_witness(world.deployment.identity(name) / AUDIT_HEADS) for name in names]
        verdict = verify(trail, witnesses=heads)
        found.audit += verdict.problems + ["it is a new one"] * verdict.other_trails

    def _forgotten_receivers(self) -> Iterator[str]:
        world = self.world
        pairs = dict.fromkeys(
            (sent.sender, queue)
            for sent in world.ledger.sent
            if sent.number in world.ledger.batch_ids
            for queue in sent.queues
            if queue in world.plan.receivers
        )
        for sender, receiver in pairs:
            if TrustFile(world.deployment.identity(sender) / TRUST).known(receiver) is None:
                yield f"{sender} has sent to {receiver}, and doesn't know its key any more"


class FileWriter(SendingApplication):
    """Changes its identity and the CA's directory, and takes the newest CRL to the others."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._chores_left = self.choices.randint(2, 5)
        self._keys: set[bytes] = set()
        """The content of the file of each sealing key that it began to replace."""
        self._deleted: set[bytes] = set()
        self._upload: Sent | None = None
        self._uploads = 0

    @property
    def _file(self) -> Path:
        return self.world.directory / "upload"

    def prepare(self) -> None:
        """Make the large file that it sends in some runs."""
        if self.choices.random() < 0.25:
            self._upload = self.world.ledger.new(self.name, self.world.plan.receivers[:1], 0, None)
            self._upload.resize(MIB + 64 * KIB)
            self._file.write_bytes(self._upload.payload)

    async def work(self) -> None:
        self.finished = False
        while self.world.busy and self._chores_left:
            self._chores_left -= 1
            await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 3))
            # The commands that call these functions print both kinds of errors.
            with suppress(CipherMQError, OSError):
                self.choices.choice((self._replace_key, self._issue_crl, self._renew))()
            async with self.connected() as client:
                await client.register_key()
                await self._send(client)
        self.finished = True
        await idle()

    def _replace_key(self) -> None:
        identity = self.world.identity(self.name)
        name = f"{identity.current_key.key_id.hex()}{KEY_SUFFIX}"
        self._keys.add((identity.keys.directory / name).read_bytes())
        identity.rotate_key(now_ms())
        identity.keys.prune(_FOR_EVER)
        self._deleted |= self._keys
        self.world.happened("deleted its former keys")

    def _issue_crl(self) -> None:
        crl = self.world.deployment.made.open_authority(None).issue_crl(now_ms=now_ms())
        enrol.install_crl(self.world.deployment.identity(self.name), crl)
        self.world.happened("issued a CRL")

    def _renew(self) -> None:
        authority = self.world.deployment.made.open_authority(None)
        enrol.renew(self.world.deployment.identity(self.name), authority=authority, now_ms=now_ms())
        self.world.happened("renewed a certificate", self.name)

    async def _send(self, client: ciphermq.Client) -> None:
        to = self.world.plan.receivers[:1]
        sender = client.sender(to)
        await asyncio.wait([await self.post(sender, self.new(to, None))])
        if (upload := self._upload) is not None and upload.outcome != "confirmed":
            if self._uploads:
                upload.excuse(_SENT_AGAIN)
            self._uploads += 1
            await sender.send_file(self._file, headers=upload.headers)
            upload.outcome = "confirmed"
            self.world.happened("sent a file")

    def copies_of_deleted_keys(self) -> list[str]:
        """The files that still hold a key which was former when a deletion succeeded."""
        paths = self.world.deployment.identity(self.name).rglob("*")
        return [
            each.name for each in paths if each.is_file() and each.read_bytes() in self._deleted
        ]


@with_any_broker
def an_identity_outlasts_every_crash(ledger: Ledger) -> Iterator[str]:
    """After any error and any kill, the identity loads, is valid, and has all its keys."""
    yield from ledger.record(FilesAtTheEnd).unusable


@with_any_broker
def senders_remember_a_receivers_key(ledger: Ledger) -> Iterator[str]:
    """The certificate key is in the trust file before anything is sealed, and stays there."""
    yield from ledger.record(FilesAtTheEnd).forgotten


@with_any_broker
def a_deleted_key_is_in_no_file(ledger: Ledger) -> Iterator[str]:
    """A thief can't open batches to keys that the client has deleted."""
    for name in ledger.record(FilesAtTheEnd).undeleted:
        yield f"{name} holds a deleted key"


@with_an_honest_broker
def the_audit_trail_agrees_with_every_kept_head(ledger: Ledger) -> Iterator[str]:
    """No crash and no error of a disk looks like a rewritten trail."""
    yield from ledger.record(FilesAtTheEnd).audit


@breach_of(an_identity_outlasts_every_crash)
def _unusable(ledger: Ledger) -> None:
    ledger.record(FilesAtTheEnd).unusable.append("bob has lost a key")


@breach_of(senders_remember_a_receivers_key)
def _forgotten(ledger: Ledger) -> None:
    ledger.record(FilesAtTheEnd).forgotten.append("alice doesn't know bob's key any more")


@breach_of(a_deleted_key_is_in_no_file)
def _undeleted(ledger: Ledger) -> None:
    ledger.record(FilesAtTheEnd).undeleted.append("copy.key")


@breach_of(the_audit_trail_agrees_with_every_kept_head)
def _rewritten(ledger: Ledger) -> None:
    ledger.record(FilesAtTheEnd).audit.append("it is a new one")

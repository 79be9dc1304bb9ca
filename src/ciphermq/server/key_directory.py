"""The key directory: stores the records of clients' and groups' keys, and returns them to clients.

The broker verifies a record when it is registered, so that its owner learns of errors at once, and
lets the members of a group consume its queue. Nothing else depends on the broker's opinion: clients
verify each record that they fetch, and the owner's signature decides who can open a group's
messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from ciphermq import group_records, key_records, limits
from ciphermq.errors import (
    AccessRefused,
    BadRequest,
    CatalogError,
    KeyRecordError,
    KeyRecordMalformed,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    NotFound,
    PreconditionFailed,
    ReceiverFault,
    ResourceLimit,
    Unavailable,
)
from ciphermq.model import grouprecord
from ciphermq.model.grouprecord import GroupRecord
from ciphermq.model.ids import group_owner, is_receiver
from ciphermq.model.topology import QueueSpec
from ciphermq.pki.verify import ChainVerifier
from ciphermq.server.access.policy import Resource, ResourceKind
from ciphermq.server.catalog.interface import Catalog
from ciphermq.server.engine.interface import Engine
from ciphermq.telemetry import get_logger

_DELETED: Final = b""
"""Stored in the place of a deleted group's record. Its version remains: no earlier record of that
name is accepted again, and nobody else can declare its queue."""

_log = get_logger("server")


class _Registered(NamedTuple):
    """What is kept in memory of a group's newest record."""

    version: int
    members: frozenset[str]


class KeyDirectory:
    """Key records, groups and the revocation list, for clients."""

    def __init__(
        self, engine: Engine, catalog: Catalog, verifier: Callable[[], ChainVerifier]
    ) -> None:
        """`verifier` returns the present verifier, which changes when certificates are reloaded."""
        self._engine = engine
        self._catalog = catalog
        self._verifier = verifier
        self._groups: dict[str, _Registered] = {}
        self._registering = asyncio.Lock()

    @property
    def crl_number(self) -> int:
        """The newest revocation list's number."""
        return self._verifier().crl_number

    def crl(self) -> bytes:
        """Return the newest revocation list (DER); raise `NotFound` if there is none."""
        newest = max(self._verifier().revocation_lists, key=lambda crl: crl.number, default=None)
        if newest is None:
            raise NotFound("this broker has no revocation list")
        return newest.der

    async def put(self, client: str, record: bytes, now_ms: int) -> None:
        """Verify and store `client`'s own record, and create its inbox.

        Raises `AccessRefused` for another client's record, `PreconditionFailed` for an old version
        or if a queue has the inbox's name, `BadRequest` for an invalid record, `Unavailable` if the
        broker can't check records now.
        """
        if len(record) > limits.MAX_KEY_RECORD:
            raise BadRequest(
                f"a key record of {len(record)} bytes; {limits.MAX_KEY_RECORD} at most"
            )
        with _refusing("the key record"):
            try:
                verified = key_records.verify(
                    record, expected_client=client, verifier=self._verifier(), now_ms=now_ms
                )
            except KeyRecordSwapped as error:
                raise AccessRefused(
                    f"{client!r} can only register a key of its own, not this one: {error}"
                ) from error
        # Create the inbox first: senders that find a key without an inbox would seal batches in
        # vain.
        await self._make_inbox(client, client, "your inbox")
        with _refusing("the key record"):
            await self._catalog.put_key(client, verified.version, record)
        _log.info("key registered", client=client, version=verified.version)

    async def registered(self, client: str) -> bool:
        """Whether a client or group of that name was ever registered, so that others seal for
        it."""
        return await self._record(client) is not None

    async def get(self, client: str) -> bytes:
        """Return the newest record of a client or group; raise `NotFound` if there is none."""
        record = await self._record(client)
        if not record:
            what = "group" if "/" in client else "client"
            raise NotFound(f"no {what} {client[: limits.MAX_NAME]!r} has registered a key")
        return record

    async def _record(self, client: str) -> bytes | None:
        return await self._catalog.get_key(client) if is_receiver(client) else None

    async def _make_inbox(self, name: str, owner: str, whose: str) -> None:
        """Create the queue of a client or group if there is none."""
        info = self._engine.queue(name)
        if info is None:
            await self._engine.declare_queue(QueueSpec(name=name, owner=owner, inbox=True))
        elif not info.spec.inbox:
            raise PreconditionFailed(
                f"the queue {name!r}, declared by {info.spec.owner or 'an administrator'!r}, has "
                f"the name of {whose}: have its owner or an administrator delete it"
            )

    # --- groups -------------------------------------------------------------------------------

    async def load_groups(self) -> None:
        """Read who the members of all groups are."""
        for entry in await self._catalog.keys():
            if group_owner(entry.client) is not None:
                await self._load_group(entry.client)

    async def _load_group(self, group: str) -> None:
        try:
            record = await self._catalog.get_key(group)
            if record:
                self._remember(grouprecord.parse(record).record)
            else:
                self._groups.pop(group, None)
        except (CatalogError, KeyRecordMalformed) as error:
            _log.error("a group's members are not known for now", group=group, reason=str(error))

    async def reload_groups(self, group: str) -> None:
        """Read a group's record again, because another server has stored it; empty: of all."""
        try:
            await (self._load_group(group) if group else self.load_groups())
        except CatalogError as error:
            _log.error("groups can't be read for now", reason=str(error))

    def has_group(self, name: str) -> bool:
        """Whether there is such a group, and it was not deleted."""
        return name in self._groups

    def group_queue(self, spec: QueueSpec) -> Resource:
        """Return the queue of a group, as a resource for `access`."""
        registered = self._groups.get(spec.name)
        members = registered.members if registered is not None else frozenset[str]()
        return Resource(ResourceKind.GROUP, spec.name, spec.owner, members)

    async def put_group(self, group: str, record: bytes, replaces: int, now_ms: int) -> bool:
        """Verify and store the record of `group`, and create its queue. Return whether a client is
        no member any more.

        `replaces`: the version of the record from which this one was made. Raises
        `PreconditionFailed` if another one is stored, for an old version, or if a queue has the
        group's name; `BadRequest` for an invalid record, `ResourceLimit` for too many groups,
        `Unavailable` if the broker can't check records now.
        """
        with _refusing("the group's record"):
            verified = group_records.verify(
                record, expected_group=group, verifier=self._verifier(), now_ms=now_ms
            )
        # One at a time: two records that are made from the same one can't both be stored.
        async with self._registering:
            before = self._groups.get(group)
            # Another server may have stored a removal that this one has not been told of yet.
            await self._load_group(group)
            stored = self._groups.get(group)
            if verified.version != (stored.version if stored else 0):
                self._check_place(group, replaces)
            await self._make_inbox(group, verified.owner, "the group")
            with _refusing("the group's record"):
                await self._catalog.put_key(group, verified.version, record)
            self._remember(verified)
        self._engine.tell_servers(group)
        _log.info("group registered", group=group, version=verified.version)
        return before is not None and not before.members <= self._groups[group].members

    async def delete_group(self, group: str) -> None:
        """Delete the record of a group whose queue is deleted. No error if there is none."""
        async with self._registering:
            before = self._groups.get(group)
            if before is None:
                return
            with _refusing("the group's deletion"):
                await self._catalog.put_key(group, before.version + 1, _DELETED)
            del self._groups[group]
        self._engine.tell_servers(group)
        _log.info("group deleted", group=group)

    def _check_place(self, group: str, replaces: int) -> None:
        before = self._groups.get(group)
        stored = before.version if before is not None else 0
        if stored != replaces:
            raise PreconditionFailed(
                f"the group {group!r} has changed meanwhile: version {stored} is registered, and "
                f"this record was made from version {replaces}"
            )
        owner = group_owner(group)
        owned = sum(group_owner(name) == owner for name in self._groups) if before is None else 0
        if owned >= limits.MAX_GROUPS:
            raise ResourceLimit(f"{owner!r} has {owned} groups; {limits.MAX_GROUPS} at most")

    def _remember(self, record: GroupRecord) -> None:
        self._groups[record.group] = _Registered(record.version, frozenset(record.clients))


@contextmanager
def _refusing(what: str) -> Iterator[None]:
    """Turn an error of a record, `what`, into the refusal that its owner gets."""
    try:
        yield
    except KeyRecordRolledBack as error:
        raise PreconditionFailed(f"{what} was not accepted: {error}") from error
    except KeyRecordError as error:
        raise BadRequest(f"{what} was not accepted: {error}") from error
    except ReceiverFault as error:
        raise Unavailable(f"the broker can't check records at the moment: {error}") from error
